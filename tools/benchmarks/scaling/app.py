"""The app of the autoscaled pool. Its tasks compute for a fixed CPU time, so that a few a second fill an instance."""

import asyncio
import os
import time

from worker_agent import App, Context

CORES_VARIABLE = "INSTANCE_CORES"
CHAT_S = 0.3
"""How long an instance needs for a turn's computing, whatever its quota: 90 ms of CPU time with 0.3 cores."""
COMPUTE_S = CHAT_S * 140 / 90
SLICE_S = 0.005

app = App()


async def _compute(instance_s: float) -> None:
    left_s = instance_s * float(os.environ[CORES_VARIABLE])
    while left_s > 0:
        until_s = time.thread_time() + min(SLICE_S, left_s)
        while time.thread_time() < until_s:
            pass
        left_s -= SLICE_S
        await asyncio.sleep(0)


@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str, max_tokens: int | None = None) -> str:
    """Prepare as an agent framework would, and stream the model's reply."""
    await _compute(CHAT_S)
    return (await ctx.llm.reply(max_tokens=max_tokens)).text


@app.task()
async def compute() -> None:
    """Wait for nothing."""
    await _compute(COMPUTE_S)


@app.task(pool="gateway")
async def nothing() -> None:
    """Give the shard worker a pool. It has no quota, so it must serve no other."""
