"""Callables that tests run as launches."""

from __future__ import annotations

import asyncio
import os
import sys

from worker_agent.cluster.cron.run_python import LaunchContext


def with_context(context: LaunchContext) -> None:
    """Print the launch context."""
    sys.stdout.write(f"{context.job} {context.scheduled_at} {context.attempt} {context.token} {context.worker}\n")


def without_context() -> None:
    """Print the launch token without taking a context."""
    sys.stdout.write(f"plain {os.environ['LAUNCH_TOKEN']}\n")


async def asynchronous(context: LaunchContext) -> None:
    """Print the job name from a coroutine."""
    await asyncio.sleep(0)
    sys.stdout.write(f"async {context.job}\n")


def with_default(argv: list[str] | None = None) -> int:
    """Print the arguments and return an exit status, like a typical `main`."""
    sys.stdout.write(f"arguments {sys.argv[1:] if argv is None else argv}\n")
    return 3


def counting() -> int:
    """Return 256, which the operating system would truncate to exit status 0."""
    return 256


def affirming() -> bool:
    """Return a value that is not an exit status."""
    return True


def failing() -> None:
    """Raise an exception."""
    raise RuntimeError("the loop broke")


NOT_CALLABLE = 1


def tell_sink() -> None:
    """Append `begin` and `effect` lines to the file named by $SINK; see tests/support/faults/cron_chaos.py."""
    with open(os.environ["SINK"], "ab", buffering=0) as sink:
        for verb in ("begin", "effect"):
            sink.write(f"{verb} {os.environ['LAUNCH_TOKEN']} {os.environ['LAUNCH_WORKER']}\n".encode())
