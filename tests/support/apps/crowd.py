"""Tasks that stay until a file exists, in a pool of the default size."""

import asyncio
import os
import time
from pathlib import Path

from worker_agent import App, BlockingContext, Context

app = App()
POLL_S = 0.25


async def until_exists(path: str) -> None:
    while not os.path.exists(path):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(POLL_S)


@app.task
async def count(ctx: Context, end: str) -> int:
    """Emit 0, 1, 2 and so on, and return how many."""
    number = 0
    while not os.path.exists(end):  # noqa: ASYNC240
        await ctx.emit(number)
        number += 1
        await asyncio.sleep(POLL_S)
    return number


@app.task
def block(ctx: BlockingContext, end: str) -> None:
    ctx.emit("started")
    while not Path(end).exists():
        time.sleep(POLL_S)


@app.task(timeout_s=1)
def hurry(ctx: BlockingContext) -> int:
    return ctx.attempt


@app.task
def await_child(ctx: BlockingContext, end: str) -> None:
    block(ctx, end)
    ctx.call("block", {"end": end})


@app.task
async def use_sandbox(ctx: Context, end: str) -> None:
    async with ctx.workspace() as workspace:
        await workspace.run(["true"])
        await ctx.emit("started")
        await until_exists(end)


@app.task
async def compute(end: str) -> None:
    while not os.path.exists(end):  # noqa: ASYNC240
        sum(range(100_000))
        await asyncio.sleep(0)


@app.task
async def process_id(wait_s: float) -> int:
    await asyncio.sleep(wait_s)
    return os.getpid()


@app.task
async def hoard(size_mib: int, wait_s: float) -> int:
    document = b"x" * (size_mib << 20)
    await asyncio.sleep(wait_s)
    return len(document) >> 20


@app.task(attempts_max=1)
def stand_by(ctx: BlockingContext, end: str) -> None:
    block(ctx, end)


@app.task(attempts_max=2)
async def crash() -> None:
    await asyncio.sleep(POLL_S)
    os._exit(1)


@app.task
async def stutter(ctx: Context, message: str) -> None:
    """Keep blocking the event loop for a moment, until the file exists that the message names."""
    while not os.path.exists(message):  # noqa: ASYNC240
        time.sleep(0.03)  # noqa: ASYNC251
        await asyncio.sleep(0)
