"""Give a Pydantic AI agent the operations of the privilege brokers. See tools/docs/deploy/windows.md."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Collection
from typing import Any
from weakref import WeakKeyDictionary

from pydantic_ai import RunContext, Tool, ToolDefinition, ToolFailed
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset

from coordinator.common.model.errors import Forbidden, InvalidRequest, Unreachable
from coordinator.windows.broker.client import Broker, BrokerFailed
from worker_agent.runtime.metering.prompts import cut
from worker_agent.runtime.parsing.charsets import decode
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.context import Context, current_context

OUTPUT_CHARS_MAX = 20_000

_machines = WeakKeyDictionary[Context, str]()
"""For each running task, the Windows machine on which it was first offered the tools, or ""."""


def windows_toolset(*, users: Collection[str], policy_summary: str = "") -> AbstractToolset[Any]:
    """Return the brokers' operations as tools, for the `toolsets` of a durable agent. Each call needs an approval.

    The toolset is empty for other users, and on a worker that does not run on Windows.

    Args:
        users: The ids of those who may use this machine. Each can approve whatever the brokers' policies allow.
        policy_summary: Tells the model what the policies allow, such as the names and arguments of their commands.

    Raises:
        InvalidRequest: `users` is a string.
    """
    if isinstance(users, str):
        raise InvalidRequest(f"users is the string {users!r:.100}; pass a list of user ids")
    allowed_users = frozenset(users) - {""}

    async def is_offered() -> bool:
        ctx = current_context()
        if ctx.user not in allowed_users:
            return False
        if ctx not in _machines:
            # It is recorded, so that a turn that goes on at another worker still has the tool that it was calling.
            _machines[ctx] = await Adapter(ctx).read("Windows machine", _this_machine)
        return bool(_machines[ctx])

    async def prepare(_run: RunContext[Any], tool: ToolDefinition) -> ToolDefinition | None:
        return tool if await is_offered() else None

    async def instructions() -> str:
        return policy_summary if await is_offered() else ""

    def tool(function: Callable[..., Any], *, has_effect: bool) -> Tool[Any]:
        options = {"step": {"at_most_once": has_effect}}
        return Tool(function, prepare=prepare, requires_approval=True, sequential=True, metadata=options)

    reading = (windows_read_file, windows_read_registry)
    changing = (windows_write_file, windows_write_registry, windows_stop_process, windows_run, windows_control_device)
    tools = [*(tool(each, has_effect=False) for each in reading), *(tool(each, has_effect=True) for each in changing)]
    return FunctionToolset(tools, id="windows", instructions=instructions)


async def windows_read_file(path: str) -> str:
    """Read a text file of the Windows machine, by its absolute path."""
    return _as_text(await _call(lambda: Broker().read_file(path)))


async def windows_write_file(path: str, text: str) -> str:
    """Create or overwrite a text file of the Windows machine, by its absolute path."""
    await _call(lambda: Broker().write_file(path, text.encode(errors="replace")))
    return "Written."


async def windows_read_registry(key: str, name: str) -> int | str:
    """Read a value of the Windows registry. The key starts with HKLM."""
    return await _call(lambda: Broker().read_registry(key, name))


async def windows_write_registry(key: str, name: str, value: int | str) -> str:
    """Set a number (DWORD) or a string in the Windows registry. The key starts with HKLM."""
    await _call(lambda: Broker().write_registry(key, name, value))
    return "Written."


async def windows_stop_process(program: str, process_id: int) -> str:
    """Kill a process of the Windows machine. `program` is the absolute path of its .exe file."""
    await _call(lambda: Broker().stop_process(program, process_id))
    return "Stopped."


async def windows_run(command: str, arguments: list[str]) -> str:
    """Run one of the named commands that the Windows machine's administrator has set up. This is not a shell."""
    status, output = await _call(lambda: Broker().run(command, *arguments))
    return f"{_as_text(output)}\n[exit status {status}]"


async def windows_control_device(device: str, input_hex: str = "") -> str:
    """Send one of the named device requests that the administrator has set up. Input and output are hexadecimal."""
    try:
        data = bytes.fromhex(input_hex)
    except ValueError:
        raise ToolFailed("Nothing was done, because input_hex is not hexadecimal.") from None
    output = await _call(lambda: Broker("hardware").control_device(device, data))
    return cut(output.hex(), OUTPUT_CHARS_MAX)


async def _this_machine() -> str:
    return socket.gethostname() if os.name == "nt" else ""


async def _call[T](request: Callable[[], T]) -> T:
    """Make a blocking request to a broker. Raises ToolFailed, with words that the model can pass on."""
    ctx = current_context()
    if ctx not in _machines:  # A replay still offers the tool to a user whom a deployment has removed.
        raise ToolFailed("Nothing was done, because this user may no longer use the machine.")
    if await _this_machine() != _machines[ctx]:
        raise ToolFailed(f"Nothing was done, because this conversation no longer runs on {_machines[ctx]}.")
    try:
        return await asyncio.to_thread(request)
    except (Forbidden, InvalidRequest) as error:
        raise ToolFailed(f"Nothing was done: {error}.") from None
    except Unreachable as error:
        ctx.log.warning("%s", error)
        raise ToolFailed("Nothing was done, because the machine's broker service is not running.") from None
    except BrokerFailed as error:
        raise ToolFailed(f"The operation failed, and may have taken effect in part: {error}") from None


def _as_text(data: bytes) -> str:
    """Windows PowerShell writes UTF-16, with a byte order mark."""
    return cut(decode(data, "utf-8"), OUTPUT_CHARS_MAX)
