"""The agent of `clusterctl dev demo`. It streams a reply as a model would, and needs no key."""

import asyncio

import psutil

from worker_agent import App, Context

FIRST_WORD_S = 0.4
WORD_S = 0.4
SLOWDOWN = 10

app = App()
app.pool("gpt", slots=10)  # These turns cost almost nothing, so a laptop could never fill the default 500.


@app.task(pool="gpt")
async def chat(ctx: Context, message: str, slow_worker_pid: int | None = None) -> None:
    """Store a message and stream a reply. On the worker with that process id, the reply begins ten times later."""
    is_slow = slow_worker_pid and any(each.pid == slow_worker_pid for each in psutil.Process().parents())
    await asyncio.sleep(FIRST_WORD_S * SLOWDOWN if is_slow else FIRST_WORD_S)
    for word in ("I ", "have ", "noted ", "that."):
        await ctx.emit(word)
        await asyncio.sleep(WORD_S)
    await ctx.state.append("history", message)
