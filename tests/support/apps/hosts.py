"""The example agent, with work that a step of the clock could disturb."""

import asyncio
import time

from worker_agent import App, Context
from worker_agent.examples import agent

app = App()
app.include(agent.app)


@app.task(attempts_max=1)
async def keep_files(ctx: Context, seconds: float) -> None:
    """Keep using the attempt's grant."""
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        await ctx.blobs.put("file", str(time.monotonic()).encode())
        await asyncio.sleep(0.3)


async def count(ctx: Context, key: str) -> None:
    await ctx.state.put(key, await ctx.state.get(key, 0) + 1)


@app.task
async def scheduled(ctx: Context) -> None:
    await count(ctx, "scheduled")


@app.task
async def looped(ctx: Context) -> None:
    await count(ctx, "looped")


@app.task
async def plan(ctx: Context) -> None:
    await ctx.schedule("often", scheduled, every_s=2)
    await ctx.enable_loop(looped)
