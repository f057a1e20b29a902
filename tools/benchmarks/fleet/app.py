"""The app that the instances of the fleet benchmark run."""

import asyncio

from worker_agent import App, Context

app = App()


@app.task(serial=True)
async def turn(ctx: Context) -> None:
    """Read the user's state, wait as for a short model call, and write the state."""
    turns = await ctx.state.get("turns", 0)
    await asyncio.sleep(1)
    await ctx.state.put("turns", turns + 1)


@app.task
async def occupy(seconds: float) -> None:
    """Hold a slot, so that the next task goes to another instance."""
    await asyncio.sleep(seconds)
