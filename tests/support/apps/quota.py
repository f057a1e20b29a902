"""The app of the quota tests."""

import asyncio
import os
import time

from worker_agent import App, Context, Step

app = App()


@app.task(attempts_max=1)
async def ask(ctx: Context, tokens: int = 10, calls: int = 1, sleep_s: float = 0) -> None:
    """Make parallel calls that each use half of their estimate."""

    async def call() -> None:
        reservation = await ctx.quota.reserve(tokens)
        await asyncio.sleep(sleep_s)
        await reservation.settle(tokens / 2)

    async with asyncio.TaskGroup() as group:
        for number in range(calls):
            group.create_task(ctx.step(Step(f"call {number}", inputs=[sleep_s, tokens]), call))


@app.task(attempts_max=1)
async def crash(ctx: Context) -> None:
    await ctx.quota.reserve(70)
    os._exit(1)


@app.task
async def hold(ctx: Context) -> None:
    """Keep a reservation open until the first attempt is killed."""
    await ctx.quota.reserve(70)
    if ctx.attempt == 1:
        await ctx.emit("holding")
        await asyncio.Event().wait()


@app.task(attempts_max=1)
async def work(ctx: Context, children: int = 0) -> tuple[float, float]:
    """Wait for the children, then work briefly. Return when the work began and ended."""
    await asyncio.gather(*(ctx.call("work") for _ in range(children)))
    began_s = time.time()
    await asyncio.sleep(0.03)
    return began_s, time.time()


@app.task
def probe_limits() -> tuple[int, bool]:
    """Return the number of usable CPUs, and whether 2 GiB can be allocated."""
    try:
        can_allocate = bool(bytes(2 << 30))  # The pages are never touched.
    except MemoryError:
        can_allocate = False
    return len(os.sched_getaffinity(0)), can_allocate
