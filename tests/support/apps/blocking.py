"""An app with a P0 task, and a handler that blocks its event loop."""

import asyncio
import os
import time
from pathlib import Path

from worker_agent import App, Context

HOLD_VARIABLE = "BLOCKING_APP_HOLD"
"""Names a file. No process starts while it exists."""

app = App()


@app.on_startup
def hold_start() -> None:
    while Path(os.environ[HOLD_VARIABLE]).exists():
        time.sleep(0.02)


@app.task
async def process_id() -> int:
    return os.getpid()


@app.task(priority="P4")
async def background_process_id() -> int:
    return os.getpid()


@app.task(priority="P0")
async def voice(ctx: Context) -> dict[str, int]:
    return {
        "own": os.getpid(),
        "called": await ctx.call(process_id),
        "declared": await ctx.call(background_process_id),
        "submitted": await ctx.result(await ctx.submit(process_id)),
    }


def block_until(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.02)


@app.task(attempts_max=1)
async def wait(ctx: Context, path: str) -> None:
    await ctx.emit("started")
    await asyncio.to_thread(block_until, path)


@app.task(attempts_max=1)
async def block(path: str) -> None:
    block_until(path)


@app.task(attempts_max=1)
async def fail(message: str) -> None:
    raise ValueError(message)
