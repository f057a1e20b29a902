"""Handlers through which one user could crowd out another."""

import asyncio
import os
import secrets

from coordinator.client import QueueFull
from worker_agent import App, Context
from worker_agent.errors import RetryAfter

app = App()


@app.task
async def process_id(rows: list[int], text: str = "") -> int:
    return os.getpid()


@app.task
async def occupy(text: str) -> None:
    await asyncio.Event().wait()


@app.task
async def read_rows(ctx: Context) -> list[int]:
    first = await ctx.step("first", os.getpid)
    await ctx.emit(first)
    return [first, len(await ctx.state.get("rows")), os.getpid()]


@app.batch(size=2, wait_s=30)
def parse(text: list[str]) -> list[int]:
    return [int(each) for each in text]


@app.task
async def plan(ctx: Context, name: str) -> None:
    await ctx.schedule(name, process_id, {"rows": []}, every_s=1)


@app.task
async def record(ctx: Context, steps: int, waits: bool = False) -> int:
    await ctx.step("first", secrets.token_hex, 1)
    if waits:
        await ctx.wait_for("go", timeout_s=600)
    for _ in range(steps):
        await ctx.step("fill", secrets.token_hex, 10_000)
    await ctx.state.put("steps", steps)
    while waits:
        await ctx.step("idle", asyncio.sleep, 0.2)
    return steps


@app.task(pool="stages")
async def left(number: int) -> int:
    return number + 1


@app.task(pool="small")
async def right(number: int) -> int:
    return number + 1


@app.task(pool="small", serial=True)
async def in_line(ctx: Context, number: int) -> int:
    if ctx.user == "stuck":
        raise RetryAfter(600)
    return number


@app.task(pool="stages")
async def delayed(ctx: Context, number: int) -> int:
    if ctx.user == "stuck":
        raise RetryAfter(600)
    return number


@app.task(pool="stages")
async def descend(ctx: Context, number: int) -> int:
    while number > 1:
        try:
            return int(await ctx.call("recursive", {"number": 0}))
        except QueueFull:
            await ctx.sleep(0.1)
    return number


app.pipeline("there", left, right, left, right, buffer=1)
app.pipeline("back", right, left, right, left, buffer=1)
app.pipeline("wide", right, right, buffer=100)
app.pipeline("serial_stage", left, in_line, buffer=4)
app.pipeline("delayed_stage", left, delayed, buffer=4)
app.pipeline("recursive", left, descend, buffer=1)
