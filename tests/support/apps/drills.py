"""Ordinary apps for the drills. They record no metric themselves."""

import asyncio
import os
import time

from worker_agent import App, Context

app = App()


@app.task(pool="gpt")
async def ask(ctx: Context) -> str:
    return (await ctx.llm.chat("hi", max_tokens=5)).text


@app.task(pool="gpt")
async def broken(ctx: Context, is_fixed: bool = False) -> None:
    if not is_fixed:
        raise KeyError("a secret of the user")


@app.task(pool="gpt")
async def freeze(ctx: Context, seconds: float) -> None:
    await asyncio.sleep(seconds)


@app.task(pool="gpt")
async def wait(ctx: Context, for_signal: bool) -> None:
    await (ctx.wait_for("go", timeout_s=3_600) if for_signal else ctx.sleep(3_600))


@app.task(pool="gpt", priority="P1")
async def hold(ctx: Context, until: str) -> None:
    while not os.path.exists(until):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.1)


batch = App()
batch.pool("batch", slots=2)


@batch.task(pool="batch")
def crunch(until: str = ".") -> None:
    while not os.path.exists(until):
        time.sleep(0.1)
