"""The app that is deployed to several hosts. The tests copy it, and replace its two constants."""

import asyncio
import os

from worker_agent import App, Context

WORD = "WORD"
HOLD_FILE = "HOLD_FILE"
OUTPUTS = 5

app = App()


@app.on_startup
async def wait_while_held() -> None:
    while os.path.exists(HOLD_FILE):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.1)


@app.task(pool="chat")
async def talk(ctx: Context) -> str:
    for number in range(OUTPUTS):
        await ctx.emit(str(number))
        await ctx.step("think", asyncio.sleep, 0.2)
    return WORD


@app.task(pool="chat")
async def word(ctx: Context) -> str:
    await asyncio.sleep(0.3)  # So that a batch spreads over the instances.
    return WORD


@app.task(pool="chat")
async def ask(ctx: Context) -> str:
    return (await ctx.llm.chat("Who are you?")).text


@app.task(pool="chat")
async def order(ctx: Context) -> str:
    await ctx.wait_for("approval")
    return WORD


@app.task(pool="batch")
async def report(ctx: Context) -> str:
    return WORD
