"""An app with well-behaved and misbehaving handlers, for the executor's tests."""

from __future__ import annotations

import asyncio
import ctypes
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from opentelemetry import trace

from worker_agent import App, BlockingContext, Context, PermanentError, RetryAfter

app = App()
app.pool("single", slots=1)
leaked: list[bytes] = []


@app.on_shutdown
def say_goodbye() -> None:
    sys.stdout.write(f"shutdown hook of {os.getpid()}\n")


@app.task
async def process_id() -> int:
    return os.getpid()


@app.task
def increment(ctx: BlockingContext, fail_first: bool = False) -> int:
    count: int = ctx.state.get("count", 0) + 1
    ctx.state.put("count", count)
    ctx.log.info("counted to %d", count)
    if fail_first and ctx.attempt == 1:
        raise RetryAfter(0.01, "not yet")
    return count


@app.task
async def wait_for(ctx: Context, path: str) -> int:
    """Emit the pid, wait for a file, and return the attempt that ran the step."""
    first = await ctx.step("first", lambda: ctx.attempt)
    await ctx.emit(os.getpid())
    while not await asyncio.to_thread(Path(path).exists):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return first


@app.task(pool="single")
async def factorial(ctx: Context, n: int) -> Any:
    return n * await ctx.call("factorial", {"n": n - 1}) if n else 1


@app.task
async def trace_id(ctx: Context, nested: bool = False) -> Any:
    return await ctx.call("trace_id") if nested else trace.get_current_span().get_span_context().trace_id


@app.batch(size=3, wait_s=60)
async def share(value: list[int]) -> list[float]:
    return [each / sum(value) for each in value]


app.pipeline("factorial_share", factorial, share)


@app.task(serial=True)
async def reject(ctx: Context, how: str) -> Any:
    await ctx.state.put("count", 1)
    match how:
        case "large":
            return "x" * (1 << 20)
        case "object":
            return object()
        case "permanent":
            raise PermanentError("no such city \ud800")
    return await ctx.call(how, {"how": "permanent"})


@app.task
async def segfault() -> None:
    if sys.platform != "win32":
        import resource

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


@app.task(attempts_max=1)
async def block(ctx: Context, in_thread: bool = False) -> None:
    """Emit the pids of this process and of a detached child, then never return."""
    command = [sys.executable, "-S", "-c", "import time; time.sleep(100)"]
    child = await asyncio.to_thread(subprocess.Popen, command, start_new_session=True)
    await ctx.emit([os.getpid(), child.pid])
    if in_thread:
        await ctx.step("sleep", time.sleep, 100)
    time.sleep(100)  # noqa: ASYNC251


@app.task(attempts_max=1)
async def leak(size: int, wait_s: float = 0) -> None:
    leaked.append(b"x" * size)
    await asyncio.sleep(wait_s)
