"""The app that our workers run in `tools/bench waits`."""

import asyncio
import time

from tools.benchmarks.turn.work import CLIENTS
from worker_agent import App, Context

app = App()
app.pool("default", slots=CLIENTS)


@app.task(serial=True)
async def wait(ctx: Context) -> tuple[float, float]:
    """Wait for a signal. Return when this run of the handler began and when it continued, in Unix seconds."""
    begun_s = time.time()
    await ctx.wait_for("go", timeout_s=86_400)
    return begun_s, time.time()


@app.task
async def beat() -> None:
    """Be the task of a schedule."""


@app.task
async def plan(ctx: Context, count: int, every_s: float) -> None:
    """Give the user this many schedules."""
    await asyncio.gather(*(ctx.schedule(f"beat{number}", beat, every_s=every_s) for number in range(count)))
