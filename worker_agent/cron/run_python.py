"""Runs one Python callable as a launch: `python -m worker_agent.cron.run_python package.module:function`.

The launcher starts this in a process of its own, with the launch in the environment. A callable that requires a
positional argument gets a `LaunchContext`; an async one is run to its end. As with the entry points of packages, an int
that it returns is the exit status, so 0 means success, and `sys.argv` holds no arguments. An exception ends the process
with its traceback and exit status 1; a callable that cannot be found, with one line and exit status 2.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import os
import re
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

STATUS_MAX = 255
"""The system keeps no more of an exit status than this: 256 would be 0."""
_FORM = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")


@dataclass(frozen=True, slots=True)
class LaunchContext:
    """Which launch this is."""

    job: str
    scheduled_at: str
    """RFC 3339 in UTC."""
    attempt: int
    """From 1."""
    token: str
    """job/scheduled_at_ms/attempt. A sink that takes each scheduled time once makes effects happen exactly once."""
    worker: str


def is_well_formed(target: str) -> bool:
    """True for `package.module:function`."""
    return _FORM.fullmatch(target) is not None


def context_from_environment() -> LaunchContext:
    """What the launcher said of this launch."""
    return LaunchContext(
        job=os.environ.get("LAUNCH_JOB", ""),
        scheduled_at=os.environ.get("LAUNCH_SCHEDULED_AT", ""),
        attempt=int(os.environ.get("LAUNCH_ATTEMPT", "1")),
        token=os.environ.get("LAUNCH_TOKEN", ""),
        worker=os.environ.get("LAUNCH_WORKER", ""),
    )


def load(target: str) -> Callable[..., Any]:
    """The callable. Raises ValueError with one line when there is none, and what the module's import raises."""
    if not is_well_formed(target):
        raise ValueError(f"python {target!r} is not of the form package.module:function")
    module_name, _, path = target.partition(":")
    try:
        found: Any = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and f"{module_name}.".startswith(f"{error.name}."):
            raise ValueError(f"python {target!r}: there is no module {error.name!r} on this worker") from None
        raise
    for name in path.split("."):
        if not hasattr(found, name):
            raise ValueError(f"python {target!r}: {module_name!r} has no {path!r}")
        found = getattr(found, name)
    if not callable(found):
        raise ValueError(f"python {target!r} is no callable, but a {type(found).__name__}")
    called: Callable[..., Any] = found
    return called


def takes_context(function: Callable[..., Any]) -> bool:
    """True when the callable requires one positional argument; what has a default keeps it."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # Some callables in C do not tell.
        return False
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    required = [it for it in signature.parameters.values() if it.kind in positional and it.default is it.empty]
    return len(required) == 1


def call(function: Callable[..., Any], context: LaunchContext) -> int:
    """Calls it, with the context where it requires one, and runs what it returns when that is awaitable.

    Returns the exit status.
    """
    result = function(context) if takes_context(function) else function()
    if inspect.isawaitable(result):
        result = asyncio.run(_await(result))
    if isinstance(result, int) and not isinstance(result, bool):
        return result if 0 <= result <= STATUS_MAX else 1
    return 0


async def _await(awaitable: Any) -> Any:
    return await awaitable


def main(arguments: list[str]) -> int:
    """Exit status of the process."""
    if len(arguments) != 1:
        sys.stderr.write("usage: python -m worker_agent.cron.run_python package.module:function\n")
        return 2
    try:
        function = load(arguments[0])
    except ValueError as error:
        sys.stderr.write(f"{error}\n")
        return 2
    except Exception:
        traceback.print_exc()
        return 1
    sys.argv = arguments
    try:
        return call(function, context_from_environment())
    except Exception:
        traceback.print_exc()
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
