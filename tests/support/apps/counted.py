"""An app that counts the requests which its handler process sends to the worker, and its Python calls."""

import asyncio
import os
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.calls import CallCounter
from worker_agent import App, Context
from worker_agent.common.protocol.channel import RuntimeChannel
from worker_agent.runtime.replay import writer

writer.LEASE_CHECK_S = writer.APPEND_REPLY_S_MAX = 1e9  # The count must not depend on the machine's speed.
app = App()
_requests = Counter[str]()
_call = RuntimeChannel.call


def _counted_call(channel: RuntimeChannel, request: Any, key: int, **options: Any) -> Any:
    _requests[type(request).__name__] += 1
    return _call(channel, request, key, **options)


RuntimeChannel.call = _counted_call  # type: ignore[assignment]


async def tool(index: int) -> int:
    return index


@app.task(serial=True)
async def turn(ctx: Context) -> dict[str, int]:
    _requests.clear()
    turns = await ctx.state.get("turns", 0)
    for index in range(3):
        await ctx.step("tool", tool, index)
    await ctx.state.put("turns", turns + 1)
    return dict(_requests)


@app.task(serial="thread")
async def reader(ctx: Context, message: str) -> dict[str, int]:
    _requests.clear()
    if message == "wait":
        await asyncio.sleep(0)
    assert ctx.thread
    assert (await ctx.thread.history())[-1]["content"] == message
    for name in ("search", "book", "pay"):
        await ctx.step(name, tool, 0)
    return dict(_requests)


async def pay(crashes: bool) -> None:
    if crashes:
        os._exit(1)
    await asyncio.Event().wait()


@app.task(serial="thread", attempts_max=1)
async def payer(ctx: Context, message: str) -> None:
    """Begin a payment with the permission of the step before it. `message` is "crash", or a file to hold the loop."""
    await ctx.step("book", tool, 0)
    if message != "crash":
        gate = Path(message)
        gate.touch()  # noqa: ASYNC240
        while gate.exists():  # noqa: ASYNC240
            time.sleep(0.01)  # noqa: ASYNC251
    await ctx.step("pay", pay, message == "crash")


_calls = CallCounter(bytearray(8))


def _calls_since_last_task() -> int:
    sys.setprofile(_calls)
    count, _calls.count[0] = _calls.count[0], 0
    return count


@app.task(serial=True)
async def counted_turn(ctx: Context) -> int:
    turns = await ctx.state.get("turns", 0)
    for index in range(3):
        await ctx.step("tool", tool, index)
    await ctx.state.put("turns", turns + 1)
    return _calls_since_last_task()


@app.task
async def counted_nothing() -> int:
    return _calls_since_last_task()
