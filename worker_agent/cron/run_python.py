"""Runs one Python callable as a launch: `python -m worker_agent.cron.run_python package.module:function`.

The launcher starts this in a process of its own, with the launch in the environment. A callable that requires a
positional argument gets a `LaunchContext`; an async one is run to its end. As with the entry points of packages, an int
that it returns is the exit status, so 0 means success, and `sys.argv` holds no arguments. An exception ends the process
with its traceback and exit status 1; a callable that cannot be found, with one line and exit status 2.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import importlib
import inspect
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

STATUS_MAX = 255
"""The system keeps no more of an exit status than this: 256 would be 0."""
_FORM = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")


class InvalidTarget(Exception):
    """The job's `python` option does not name a callable that can run as a job."""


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
        raise InvalidTarget(f"python {target!r} is not of the form package.module:function")
    module_name, _, path = target.partition(":")
    try:
        found: Any = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and f"{module_name}.".startswith(f"{error.name}."):
            raise InvalidTarget(f"python {target!r}: there is no module {error.name!r} on this worker") from None
        raise
    for name in path.split("."):
        if not hasattr(found, name):
            raise InvalidTarget(f"python {target!r}: {module_name!r} has no {path!r}")
        found = getattr(found, name)
    if not callable(found):
        raise InvalidTarget(f"python {target!r} is no callable, but a {type(found).__name__}")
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
    # Check the result and not the function: a decorator can hide a generator, or run it to completion.
    if inspect.isgenerator(result) or inspect.isasyncgen(result) or _is_context_generator(result):
        raise InvalidTarget(
            "the job's callable returned a generator, so its body did not run; remove `yield`, or use a function that"
            " consumes the generator"
        )
    if isinstance(result, int) and not isinstance(result, bool):
        return result if 0 <= result <= STATUS_MAX else 1
    return 0


def _is_context_generator(result: object) -> bool:
    """Return whether `result` came from a `@contextmanager` or `@asynccontextmanager` function."""
    return isinstance(result, contextlib.ContextDecorator | contextlib.AsyncContextDecorator)


async def _await(result: Any) -> Any:
    while inspect.isawaitable(result):
        result = await result
    return result


def unwind_on_stop() -> None:
    """Turn the first stop signal into SystemExit, so that `finally` blocks and `atexit` handlers run.

    The process then dies of that signal, so a job that swallows the exception does not report success.
    """
    if sys.platform == "win32":
        return
    signals = (signal.SIGTERM, signal.SIGXCPU)
    received: list[int] = []

    def on_signal(number: int, frame: object) -> None:
        # Both the agent and its watchdog may send one. The second must not interrupt the cleanup.
        if not received:
            received.append(number)
            raise SystemExit(128 + number)

    def on_exit() -> None:
        if received:
            signal.signal(received[0], signal.SIG_DFL)
            signal.raise_signal(received[0])

    def on_fork() -> None:
        # multiprocessing relies on SIGTERM killing its children at once.
        received.clear()
        for number in signals:
            if signal.getsignal(number) is on_signal:
                signal.signal(number, signal.SIG_DFL)

    atexit.register(on_exit)  # Registered before the job's handlers, so it runs after them.
    os.register_at_fork(after_in_child=on_fork)
    for number in signals:
        signal.signal(number, on_signal)


def main(arguments: list[str]) -> int:
    """Exit status of the process."""
    if len(arguments) != 1:
        sys.stderr.write("usage: python -m worker_agent.cron.run_python package.module:function\n")
        return 2
    sys.argv = arguments
    unwind_on_stop()
    try:
        return call(load(arguments[0]), context_from_environment())
    except InvalidTarget as error:
        sys.stderr.write(f"{error}\n")
        return 2
    except Exception:
        traceback.print_exc()
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
