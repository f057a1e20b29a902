"""Handlers that try to reach other users."""

from typing import Any

from worker_agent import App, Context

app = App()


@app.task
async def whoami(ctx: Context) -> str:
    await ctx.emit(ctx.user)
    return ctx.user


@app.task(priority="P0")
async def urgent(ctx: Context, value: str = "") -> str:
    return value


@app.task
async def read(ctx: Context, task_id: str) -> Any:
    return await ctx.result(task_id)


@app.task
async def delegate(ctx: Context, name: str = "whoami", user: str | None = None, priority: str = "") -> Any:
    """Return the id and result of a child."""
    child = await ctx.submit(name, user=user, priority=priority)
    return child, await ctx.result(child)


@app.task(cross_user=True)
async def broadcast(ctx: Context, user: str) -> Any:
    return await ctx.call("whoami", user=user)


app.pipeline("relay", whoami, urgent)
