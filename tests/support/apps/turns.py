"""One app for all of test_turns.py, with the handlers for outages, time limits and deadlines."""

import asyncio
import os

from coordinator.client import WouldMissDeadline
from tests.support.apps import memory, replay, sdk, waits
from worker_agent import App, Context, Outage, Step
from worker_agent.examples import agent

app = App()
for module in (agent, memory, replay, sdk, waits):
    app.include(module.app)


@app.task(serial=True, attempts_max=1)
async def send_mail(ctx: Context, message: str) -> str:
    if not os.path.exists(message):  # noqa: ASYNC240
        raise Outage("the mail server is down")
    return "sent"


@app.task(attempts_max=1)
async def dawdle(ctx: Context) -> int:
    async def late() -> None:
        await asyncio.sleep(0 if ctx.attempt == 1 else 3.5)
        await ctx.step("late", int)

    async def early() -> None:
        await asyncio.sleep(0.1 if ctx.attempt == 1 else 0)
        await ctx.step("early", int)

    await asyncio.gather(late(), early())
    if ctx.attempt == 1:
        raise Outage("replay it")
    return ctx.attempt


@app.task(timeout_s=0.5, attempts_max=2)
async def steady(ctx: Context) -> int:
    for number in range(4):
        await ctx.step("work", asyncio.sleep, 0.2, number)
        if ctx.attempt == number + 1 < 4:
            raise ConnectionError
    await ctx.step(Step("long", timeout_s=60), asyncio.sleep, 0.8)
    for number in range(4):
        await ctx.step("more work", asyncio.sleep, 0.2, number)
    return ctx.attempt


@app.task(timeout_s=0.2, attempts_max=3)
async def hang(ctx: Context) -> None:
    await ctx.step("tool", asyncio.sleep, 60)


@app.task(serial=True)
async def nap(ctx: Context, seconds: float) -> None:
    await asyncio.sleep(seconds)


@app.task()
async def call_nap(ctx: Context) -> str:
    try:
        await ctx.call("nap", {"seconds": 0})
    except WouldMissDeadline:
        return "refused"
    return "done"


@app.task()
async def need_nap(ctx: Context, deadline_s: float = 0) -> None:
    await ctx.call("nap", {"seconds": 0}, deadline_s=deadline_s)


@app.task()
async def family(ctx: Context) -> None:
    await ctx.submit("nap", {"seconds": 0})
    await ctx.call("nap", {"seconds": 0.01}, detached=True)
    await ctx.call("nap", {"seconds": 0.02}, deadline_s=9000)
