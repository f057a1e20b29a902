"""An app with well-behaved and misbehaving handlers, for the executor's tests."""

# ruff: noqa: T201

from __future__ import annotations

import asyncio
import ctypes
import math
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from opentelemetry import trace

from worker_agent import App, BlockingContext, Context, PermanentError, RetryAfter, Step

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
async def starve(seconds: float) -> int:
    """Block the event loop like an import, while a rival takes 98 % of the only CPU. Return the pid."""
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    spin = f"import time\nend = time.monotonic() + {seconds}\nwhile time.monotonic() < end: pass"
    with subprocess.Popen([sys.executable, "-S", "-c", spin]) as rival:  # noqa: ASYNC220
        os.nice(19)
        while rival.poll() is None:
            pass
    return os.getpid()


@app.task
def increment(ctx: BlockingContext, fail_first: bool = False) -> int:
    count: int = ctx.state.get("count", 0) + 1
    ctx.state.put("count", count)
    ctx.log.info("counted to %d", count)
    if fail_first and ctx.attempt == 1:
        raise RetryAfter(0.01, "not yet")
    return count


@dataclass
class Count:
    value: int

    def plus(self, amount: int) -> int:
        return self.value + amount


@app.task
async def add_in_a_step(ctx: Context) -> None:
    """Compute the new count in a step, and let another task change the count meanwhile."""
    count = Count(await ctx.state.get("count", 0))
    total = await ctx.step("add", count.plus, 10)
    await ctx.call("increment")
    await ctx.state.put("count", total)


class Notebook:
    """Unlike a dataclass, it has no form in JSON."""

    def __init__(self, text: str) -> None:
        self._text = text

    def with_line(self, line: str) -> str:
        return self._text + line


@app.task
async def add_line(ctx: Context, line: str) -> None:
    await ctx.state.put("notes", await ctx.state.get("notes", "") + line)


@app.task
async def add_line_in_a_step(ctx: Context, line_chars: int) -> None:
    """Like `add_in_a_step`, but a replay cannot compare the step's object."""
    notebook = Notebook(await ctx.state.get("notes", ""))
    text = await ctx.step("add", notebook.with_line, "x" * line_chars)
    await ctx.call("add_line", {"line": "from the other task"})
    await ctx.state.put("notes", text)
    await ctx.commit()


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
            return "x" * (44 << 20)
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
    print("last words")
    ctypes.string_at(0)


@app.task(attempts_max=1)
async def die(how: str) -> None:
    print("last words")
    if how == "exit":
        os._exit(3)
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))


@app.task
async def chatter(ctx: Context, flood: int) -> None:
    for number in range(flood):
        print(number)
    ctx.log.info("async")
    await asyncio.get_running_loop().run_in_executor(None, print, "pool")
    thread = threading.Thread(target=print, args=["thread \ud800"])
    thread.start()
    thread.join()
    sys.stdout.buffer.write(b"bytes\n")
    print("unfinished", end="")


@app.task(cross_user=True)
async def await_named(ctx: Context, path: str, give_up_s: float | None = None) -> Any:
    """Wait for the task whose id appears in a file. After giving up, wait until the file is gone."""
    file = Path(path)
    while not await asyncio.to_thread(file.exists):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    try:
        return await asyncio.wait_for(ctx.result(await asyncio.to_thread(file.read_text)), give_up_s)
    except TimeoutError:
        await ctx.emit("gave up")
    while await asyncio.to_thread(file.exists):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return "alone"


class Unprintable(Exception):
    def __str__(self) -> str:
        raise SystemExit


def throw(error: BaseException) -> None:
    raise error


@app.task(attempts_max=1)
async def raise_in(ctx: Context, kind: str, place: str) -> None:
    error = {"interrupt": KeyboardInterrupt(), "exit": SystemExit(1), "generator": GeneratorExit()}[kind]

    async def fail() -> None:
        raise error

    match place:
        case "handler":
            raise error
        case "step":
            await ctx.step(Step("fail", inputs=[]), fail)
        case "thread":
            await ctx.step("fail", throw, error)


@app.task
async def swallow_cancellation(ctx: Context, path: str) -> str:
    await ctx.emit("started")
    try:
        while not os.path.exists(path):  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        return "partial"
    return "complete"


@app.task(attempts_max=1)
async def meet_in_threads(count: int) -> None:
    barrier = threading.Barrier(count, timeout=30)
    await asyncio.gather(*(asyncio.to_thread(barrier.wait) for _ in range(count)))


@app.task(attempts_max=1)
async def misbehave(ctx: Context, how: str) -> None:
    bad: Any = object()
    match how:
        case "stop":
            asyncio.get_running_loop().stop()
        case "cancel all":
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
        case "exit in task":

            async def leave() -> None:
                sys.exit(1)

            await asyncio.create_task(leave())
        case "close":
            sys.stdout.close()
            sys.stderr.close()
            sys.stdout.buffer.close()
        case "cancel call":
            call = asyncio.create_task(ctx.emit(1))
            await asyncio.sleep(0)
            call.cancel()
        case "unprintable":
            raise Unprintable
        case "huge":
            raise ValueError("\ud800" * (2 << 20))
        case "nan delay" | "huge delay" | "text delay":
            error = RetryAfter(1)
            error.delay_s = {"nan delay": math.nan, "huge delay": 10**400, "text delay": bad}[how]
            raise error
        case "surrogate":
            await ctx.submit("process_id", user="\ud800")
        case "type":
            await ctx.submit("process_id", user=[1])  # type: ignore[arg-type]
        case "nan":
            await ctx.submit("process_id", delay_s=math.nan)
        case "nan tokens":
            await ctx.quota.reserve(math.nan)
    await asyncio.sleep(0.001)


@app.task(attempts_max=1)
async def block(ctx: Context, in_thread: bool = False) -> None:
    """Emit the pids of this process and of a detached child, then never return."""
    command = [sys.executable, "-S", "-c", "import time; time.sleep(100)"]
    child = await asyncio.to_thread(subprocess.Popen, command, start_new_session=True)
    await ctx.emit([os.getpid(), child.pid])
    print("about to block")
    if in_thread:
        await ctx.step("sleep", time.sleep, 100)
    time.sleep(100)  # noqa: ASYNC251


@app.task(attempts_max=1)
async def leak(size: int, wait_s: float = 0) -> None:
    leaked.append(b"x" * size)
    await asyncio.sleep(wait_s)


async def take_numbers(ctx: Context) -> list[int]:
    numbers = [await ctx.state.get("next", 0), await ctx.state.length("log"), len(await ctx.state.keys("item/"))]
    await ctx.state.put("next", numbers[0] + 1)
    await ctx.state.append("log", ctx.task_id)
    await ctx.state.put(f"item/{ctx.task_id}", True)
    return numbers


@app.task
async def number(ctx: Context) -> list[int]:
    return await ctx.transaction("take numbers", take_numbers, ctx)
