"""Handlers that wait."""

import os
from typing import Any

from worker_agent import App, BlockingContext, Context

app = App()
app.pool("few", slots=2)


@app.task(pool="few", serial=True, timeout_s=3, attempts_max=1)
async def approve(ctx: Context) -> Any:
    ctx.log.warning("asking")
    await ctx.state.put("asked", await ctx.state.get("asked", 0) + 1)
    answer = await ctx.wait_for("approval")
    return [answer, await ctx.state.get("asked"), await ctx.state.get("stop")]


@app.task(pool="few", serial=True)
def poll(ctx: BlockingContext) -> str:
    while not ctx.state.get("stop"):
        ctx.sleep(0.05)
    return "stopped"


@app.task(pool="few", serial=True)
async def stop(ctx: Context) -> None:
    await ctx.state.put("stop", True)


@app.task(pool="few")
async def gate(ctx: Context, value: Any = None) -> Any:
    await ctx.state.put("gate", ctx.task_id)
    return [value, await ctx.wait_for("open")]


@app.task(pool="few", timeout_s=3, attempts_max=1)
async def parent(ctx: Context) -> Any:
    """Its child changes the key that it has read, which must not lead to another child."""
    return await ctx.call("gate", {"value": await ctx.state.get("gate")})


@app.task(pool="few", serial=True)
async def await_delayed(ctx: Context) -> None:
    """The cycle closes when the child joins the line, after its parent has left memory."""
    await ctx.call("stop", delay_s=6)


@app.task(pool="few", attempts_max=1)
async def wait_in_step(ctx: Context) -> Any:
    """It stays in memory, and makes no commit point."""

    async def ask() -> Any:
        await ctx.emit(os.getpid())
        return await ctx.wait_for("open")

    return await ctx.step("ask", ask)
