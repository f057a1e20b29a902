"""Callables that tests run as launches."""

from __future__ import annotations

import asyncio
import os
import sys

from worker_agent.cron.run_python import LaunchContext


def with_context(context: LaunchContext) -> None:
    """Shows what a launch is told."""
    sys.stdout.write(f"{context.job} {context.scheduled_at} {context.attempt} {context.token} {context.worker}\n")


def without_context() -> None:
    """Takes nothing."""
    sys.stdout.write(f"plain {os.environ['LAUNCH_TOKEN']}\n")


async def asynchronous(context: LaunchContext) -> None:
    """Runs on an event loop of its own."""
    await asyncio.sleep(0)
    sys.stdout.write(f"async {context.job}\n")


def with_default(argv: list[str] | None = None) -> int:
    """Parses its arguments, as many programs do, and returns its exit status."""
    sys.stdout.write(f"arguments {sys.argv[1:] if argv is None else argv}\n")
    return 3


def counting() -> int:
    """Returns what the system would take for 0."""
    return 256


def affirming() -> bool:
    """Returns something else than a status."""
    return True


def failing() -> None:
    """Raises."""
    raise RuntimeError("the loop broke")


NOT_CALLABLE = 1


def tell_sink() -> None:
    """Begins and has its effect, as tests/support/cron_chaos.py has it; the file is the one that its environment
    names."""
    with open(os.environ["SINK"], "ab", buffering=0) as sink:
        for verb in ("begin", "effect"):
            sink.write(f"{verb} {os.environ['LAUNCH_TOKEN']} {os.environ['LAUNCH_WORKER']}\n".encode())
