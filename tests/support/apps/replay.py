"""An app whose handlers retry, for the journal's tests. Each side effect adds a line to a file."""

from __future__ import annotations

import asyncio
import base64
import os
import random
import time
from pathlib import Path
from typing import Any

from worker_agent import App, BlockingContext, Context, Step, Throttled

app = App()


def effect(path: str, what: str) -> int:
    """Record a side effect, and return how often it has happened."""
    with open(path, "a") as file:
        file.write(f"{what}\n")
    return Path(path).read_text().split().count(what)


def pause(path: str) -> None:
    """Wait until the file `path`.go exists."""
    effect(path, "paused")
    while not os.path.exists(f"{path}.go"):
        time.sleep(0.01)


def tool(path: str) -> str:
    if effect(path, "tool") == 1:
        raise Throttled(0.01)
    return "used"


@app.task(attempts_max=1)
def swallow(ctx: BlockingContext, path: str) -> Any:
    try:
        outcome = ctx.step("tool", tool, path)
    except BaseException:
        outcome = "skipped"
    ctx.state.put("outcomes", [*ctx.state.get("outcomes", []), outcome])
    return outcome


@app.task
def count(ctx: BlockingContext, path: str) -> Any:
    ctx.step("first", effect, path, "first")
    ctx.log.info("before the pause")
    pause(path)
    ctx.step("second", effect, path, "second")
    ctx.state.put("count", total := ctx.state.get("count", 0) + 1)
    return total


@app.task
async def speak(ctx: Context, path: str) -> None:
    async def say(word: str) -> None:
        await ctx.emit(word)
        if word == "two" and ctx.attempt == 1:
            await asyncio.to_thread(pause, path)
            raise ConnectionError

    await ctx.emit("start")
    for word in ("one", "two"):
        await ctx.step(Step("say", inputs=[]), say, word)
    for number in range(30):
        await ctx.emit(f"{number:02}" * 15_000)


async def noise(number: int, size_bytes: int) -> str:
    return base64.b64encode(random.Random(number).randbytes(size_bytes * 3 // 4)).decode()


@app.task
async def long(ctx: Context, steps: int, size_bytes: int) -> int:
    total = 0
    for start in range(0, steps, 20):
        numbers = range(start, min(steps, start + 20))
        total += sum(map(len, await asyncio.gather(*(ctx.step("tool", noise, n, size_bytes) for n in numbers))))
    if ctx.attempt == 1:
        raise ConnectionError
    await ctx.state.put("total", total)
    return total
