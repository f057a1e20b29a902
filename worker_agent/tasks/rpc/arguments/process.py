"""Validate arguments in a child process, and kill it when they take too long. A thread would hold the GIL.

The child starts on first use, and exits when its input closes.
"""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

from coordinator.common.model.errors import Overloaded
from worker_agent.base.process import tree
from worker_agent.base.process.environment import without_secrets
from worker_agent.common.argument_cost import TOO_COSTLY, cpu_s_max
from worker_agent.tasks.rpc.arguments import schema

POLL_S = 0.05
DIGEST_COST = 4
"""How many times the limit for validation a digest may take, because it also sorts and encodes the arguments."""


class CheckerProcess:
    """A child process that validates task arguments against a schema, one request at a time and with a CPU limit."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="arguments")
        self._child: subprocess.Popen[bytes] | None = None

    async def find_problem(self, arguments_schema: str, text: str | schema.CompressedText, size_bytes: int = 0) -> str:
        """Return why the arguments are refused, or "". Raises Overloaded if the process cannot be started."""
        return str(await self._ask(arguments_schema, text, allowed_s=cpu_s_max(size_bytes)))

    async def digest(self, text: str | schema.CompressedText, size_bytes: int = 0) -> bytes:
        """Return the digest of valid arguments, or b"" if even that takes too long. Raises Overloaded."""
        answer = await self._ask(None, text, allowed_s=DIGEST_COST * cpu_s_max(size_bytes))
        return answer if isinstance(answer, bytes) else b""

    async def _ask(
        self, arguments_schema: str | None, text: str | schema.CompressedText, *, allowed_s: float
    ) -> str | bytes:
        loop = asyncio.get_running_loop()
        try:
            child = await loop.run_in_executor(self._thread, self._ensure_child)
            limit_s = _cpu_s(child) + allowed_s
        except (OSError, EOFError, psutil.Error) as error:
            raise Overloaded(f"cannot start a process to validate the arguments ({error}); try again later") from None
        answer = loop.run_in_executor(self._thread, self._exchange, child, (arguments_schema, text, allowed_s))
        try:
            with suppress(psutil.Error):
                while not answer.done() and _cpu_s(child) < limit_s:
                    await asyncio.wait([answer], timeout=POLL_S)
            return answer.result() if answer.done() else TOO_COSTLY
        finally:
            if not answer.done():
                child.kill()
                self._thread.submit(self._stop_child)

    async def close(self) -> None:
        """Stop the child."""
        child = self._child  # The thread may clear it at any moment.
        if child:
            child.kill()
        await asyncio.get_running_loop().run_in_executor(self._thread, self._stop_child)

    def _ensure_child(self) -> subprocess.Popen[bytes]:
        if self._child is None or self._child.poll() is not None:
            self._stop_child()
            command = [sys.executable, "-P", "-m", schema.__name__]
            self._child = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=without_secrets()
            )
            tree.add(self._child.pid, may_have_children=False)
            assert self._child.stdout is not None
            pickle.load(self._child.stdout)  # Its imports do not count toward the limit.
        return self._child

    def _exchange(self, child: subprocess.Popen[bytes], request: object) -> str | bytes:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            pickle.dump(request, child.stdin)
            child.stdin.flush()
            answer: str | bytes = pickle.load(child.stdout)
        except OSError, EOFError, pickle.UnpicklingError:
            self._stop_child()
            return TOO_COSTLY  # It ran out of time, memory or stack.
        return answer

    def _stop_child(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            with suppress(OSError), child:
                child.kill()


def _cpu_s(child: subprocess.Popen[bytes]) -> float:
    process = psutil.Process(child.pid)
    # On Windows, a virtual environment's python.exe only launches the interpreter.
    family = [process, *(process.children() if sys.platform == "win32" else ())]
    return float(sum(times.user + times.system for times in (each.cpu_times() for each in family)))
