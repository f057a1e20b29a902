"""The app that the workers run in `tools/bench resume`."""

import asyncio
import time

from worker_agent import App, Context

app = App()
app.pool("default", slots=32)


@app.task(serial=True)
async def turn(ctx: Context, until_unix_s: float = 0) -> int:
    """Record a step, keep the first attempt running until the given time, and count the user's turns."""
    turns: int = await ctx.state.get("turns", 0)
    await ctx.step("model", asyncio.sleep, 0.02)
    if ctx.attempt == 1:
        await asyncio.sleep(until_unix_s - time.time())
    await ctx.state.put("turns", turns + 1)
    return turns + 1
