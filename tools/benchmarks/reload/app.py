"""The app that `tools/bench reload` copies, and edits before each reload."""

import asyncio

from worker_agent import App, Context

VERSION = 0
PIECES = 10

app = App()
app.pool("default", slots=64)


@app.task(serial=True)
async def turn(ctx: Context) -> tuple[int, int]:
    """Stream a reply in steps. Return the user's count of turns, and the version."""
    turns: int = await ctx.state.get("turns", 0)
    for number in range(PIECES):
        await ctx.emit(f"{number} ")
        await ctx.step("model", asyncio.sleep, 0.1)
    await ctx.state.put("turns", turns + 1)
    return turns + 1, VERSION


@app.task
async def wait(ctx: Context) -> int:
    """Record a step, and wait for a signal. Return the version."""
    await ctx.step("model", asyncio.sleep, 0)
    await ctx.wait_for("go", timeout_s=86_400)
    return VERSION
