"""Handlers that end in different ways, for an error tracker to see."""

import asyncio
import logging
from collections.abc import Callable

from worker_agent import App, Context, Outage, RetryAfter, Throttled, UserFacingError
from worker_agent.errors import NeedsOwnProcess

app = App()
_background: set[asyncio.Task[None]] = set()

SIGNALS: dict[str, Callable[[], BaseException]] = {
    "retry": lambda: RetryAfter(0.01),
    "throttle": lambda: Throttled(0.01),
    "outage": lambda: Outage("the shop is down"),
    "refusal": lambda: UserFacingError("We do not sell that."),
}


class OtherTracker(logging.Handler):
    """Prints what a tracker gets from `logging`."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            print(f"tracked {record.exc_info[1]!r} of {vars(record)['task_id']}")  # noqa: T201


logging.getLogger().addHandler(OtherTracker())


def divide() -> float:
    return 1 / 0


@app.task(attempts_max=2)
async def broken(ctx: Context) -> float:
    return await ctx.step("divide", divide)


@app.task(attempts_max=1)
async def broken_alone(ctx: Context) -> float:
    if ctx.attempt == 1:
        raise NeedsOwnProcess("the test asks for it")
    return divide()


@app.task
async def signalling(ctx: Context, kind: str) -> None:
    if ctx.attempt == 1:
        raise SIGNALS[kind]()


@app.task
async def suspended(ctx: Context) -> None:
    await ctx.wait_for("approval")


@app.task
async def endless(ctx: Context) -> None:
    await ctx.emit("started")
    await asyncio.Event().wait()


async def save_memories() -> None:
    await asyncio.Event().wait()


async def start_saving() -> None:
    _background.add(asyncio.create_task(save_memories()))


@app.task
async def hasty(ctx: Context) -> None:
    await ctx.step("start", start_saving)
