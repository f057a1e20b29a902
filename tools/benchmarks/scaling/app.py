"""The app of the autoscaled pool. Its tasks compute for a fixed CPU time, so that a few a second fill an instance."""

import asyncio
import time

from worker_agent import App, Context

SLICE_MS = 5

app = App()


async def _compute(*, cpu_ms: int) -> None:
    for _ in range(cpu_ms // SLICE_MS):
        until_s = time.thread_time() + SLICE_MS / 1_000
        while time.thread_time() < until_s:
            pass
        await asyncio.sleep(0)


@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str, max_tokens: int | None = None) -> str:
    """Prepare as an agent framework would, and stream the model's reply."""
    await _compute(cpu_ms=90)
    return (await ctx.llm.reply(max_tokens=max_tokens)).text


@app.task()
async def compute() -> None:
    """Wait for nothing."""
    await _compute(cpu_ms=140)


@app.task(pool="gateway")
async def nothing() -> None:
    """Give the shard worker a pool. It has no quota, so it must serve no other."""
