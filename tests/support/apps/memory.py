"""Handlers that keep a history in a log."""

import asyncio
from pathlib import Path

from worker_agent import App, BlockingContext, Context

app = App()


def note(path: str, line: str) -> None:
    with Path(path).open("a") as file:
        file.write(f"{line}\n")


@app.task
async def talk(ctx: Context, message: str, path: str) -> list[str]:
    """Note each model call and each run in a file, and append the message twice."""
    history = await ctx.state.tail("history", 2)
    await ctx.step("model", note, path, message[:9])
    note(f"{path}.runs", message[:9])
    await asyncio.sleep(0.02)
    await ctx.state.append("history", message, message)
    return history


@app.task
def forget(ctx: BlockingContext, keep: int) -> list[object]:
    """Read the whole history, summarize it in a step, and trim it."""
    count = ctx.step("summarize", sum, [len(page.values) for page in ctx.state.pages("history", limit=7)])
    ctx.state.trim("history", keep=keep)
    return [count, ctx.state.length("history"), ctx.state.keys()]


@app.task
async def ask(ctx: Context, message: str, path: str) -> None:
    """Call a model outside a step."""
    await ctx.state.tail("history", 1)
    await ctx.quota.reserve(10)
    note(path, "call")
    await ctx.state.append("history", message)


@app.task
async def ask_directly(ctx: Context, message: str, path: str, waits: bool) -> None:
    """Call a model in a way that the runtime cannot see. With `waits`, the write is refused at a commit point."""
    note(path, "call")
    await ctx.state.append("history", message)
    if waits:
        await ctx.sleep(0.01)
