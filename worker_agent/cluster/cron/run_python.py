"""Run a Python callable as a job: `python -m worker_agent.cluster.cron.run_python package.module:function`.

The launcher starts this module in a new process and describes the launch in environment variables. A callable with one
required positional parameter receives a `LaunchContext`. An awaitable result is awaited. As with console scripts, a
returned int is the exit status; `sys.argv` holds no arguments.

An exception prints a traceback and exits with status 1. A missing callable or a generator prints one line and exits
with status 2.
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
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.machinery import PathFinder
from typing import Any

from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.base.process.release import enter_release

STATUS_MAX = 255
"""Exit statuses have 8 bits, so 256 would be reported as success."""
_FORM = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")


class InvalidTarget(Exception):
    """The job's `python` option does not name a callable that can run as a job."""


@dataclass(frozen=True, slots=True)
class LaunchContext:
    """Identifies the launch that a job is running for."""

    job: str
    scheduled_at: str
    """RFC 3339 in UTC."""
    attempt: int
    """Starts at 1."""
    token: str
    """`job/scheduled_at_ms/attempt`. Effects are exactly-once if the sink accepts each scheduled time once."""
    worker: str


def is_well_formed(target: str) -> bool:
    """Return whether `target` has the form `package.module:function`."""
    return _FORM.fullmatch(target) is not None


def context_from_environment() -> LaunchContext:
    """Build the context from the LAUNCH_* environment variables."""
    return LaunchContext(
        job=os.environ.get("LAUNCH_JOB", ""),
        scheduled_at=os.environ.get("LAUNCH_SCHEDULED_AT", ""),
        attempt=int(os.environ.get("LAUNCH_ATTEMPT", "1")),
        token=os.environ.get("LAUNCH_TOKEN", ""),
        worker=os.environ.get("LAUNCH_WORKER", ""),
    )


def load(target: str) -> Callable[..., Any]:
    """Import and return the callable. Raises InvalidTarget, or whatever importing its module raises."""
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
        raise InvalidTarget(f"python {target!r} is not callable: its type is {type(found).__name__}")
    called: Callable[..., Any] = found
    return called


def takes_context(function: Callable[..., Any]) -> bool:
    """Return whether the callable has exactly one required positional parameter."""
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:  # Some C callables have no signature.
        return False
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    required = [it for it in signature.parameters.values() if it.kind in positional and it.default is it.empty]
    return len(required) == 1


def call(function: Callable[..., Any], context: LaunchContext) -> int:
    """Run the callable to completion and return the exit status. Raises InvalidTarget for a generator."""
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
    with _waking_on_signals(asyncio.get_running_loop()):
        while inspect.isawaitable(result):
            result = await result
    return result


@contextlib.contextmanager
def _waking_on_signals(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Make every signal end the loop's wait, so that its handler runs.

    A signal does not interrupt that wait if it arrives just before it, or in another thread.
    """
    if sys.platform == "win32":  # Its loop does this itself.
        yield
        return
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        loop.add_reader(reader, reader.recv, 1)
        try:
            yield
        finally:
            loop.remove_reader(reader)
            signal.set_wakeup_fd(-1)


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
    """Run the callable named in `arguments` and return the exit status."""
    if len(arguments) != 1:
        sys.stderr.write("usage: python -m worker_agent.cluster.cron.run_python package.module:function\n")
        return 2
    sys.argv = arguments
    if RELEASE_VARIABLE in os.environ:
        sys.path.insert(0, os.environ[RELEASE_VARIABLE])
        package = arguments[0].partition(":")[0].partition(".")[0]
        if PathFinder.find_spec(package, sys.path[:1]):  # An installed job has nothing to do with the app's files.
            enter_release()
    else:
        sys.path.append(os.getcwd())  # Last, because a file that a handler wrote there must not replace a library.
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
