"""Turns that end in different ways, and a task that leaves a large reference cycle."""

import asyncio
import gc
import os
import time
import weakref

from worker_agent import App, Context, PermanentError

app = App()


@app.task(serial="thread", chat=True)
async def echo(ctx: Context, message: str) -> str:
    await ctx.state.put("turns", await ctx.state.get("turns", 0) + 1)
    await ctx.step("measure", len, message)
    await ctx.emit(message)
    if message == "fail":
        raise PermanentError("as requested")
    if message == "stay":
        await asyncio.Event().wait()
    return message


@app.task
async def stutter(message: str) -> None:
    """Keep blocking the event loop, until the file exists that the message names."""
    while not os.path.exists(message):  # noqa: ASYNC240
        time.sleep(0.2)  # noqa: ASYNC251
        await asyncio.sleep(0)


class _Document:
    def __init__(self) -> None:
        self.itself = self
        self.content = b"x" * (200 << 20)


@app.task
async def drop_old_cycle() -> None:
    """Return once it has been freed."""
    document = _Document()
    watched = weakref.ref(document)
    gc.collect()  # No young collection will visit it now.
    del document
    while watched() is not None:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
