"""The app of the availability benchmark. Each user's state counts the commits of each of their requests."""

import asyncio

from worker_agent import App, Context

VERSION = 0
"""A deployment changes this."""
RUNS_KEY = "runs"
TURN_S = 0.1
WORDS = ("one", "two", "three", "four")
TALK_S = 1.0

app = App()


@app.task(serial=True)
async def turn(ctx: Context, request: str) -> str:
    """Wait as for a short model call."""
    await asyncio.sleep(TURN_S)
    await _count(ctx, request)
    return request


@app.task(serial=True)
async def talk(ctx: Context, request: str) -> str:
    """Stream a reply."""
    for word in WORDS:
        await ctx.emit(word)
        await asyncio.sleep(TALK_S / len(WORDS))
    await _count(ctx, request)
    return request


async def _count(ctx: Context, request: str) -> None:
    runs: dict[str, int] = await ctx.state.get(RUNS_KEY, {})
    runs[request] = runs.get(request, 0) + 1
    await ctx.state.put(RUNS_KEY, runs)
