"""The handlers of `tools/bench sweep`. Those that take a size return how much they have done."""

import asyncio
import os
from typing import Any

from worker_agent import App, BlockingContext, Context
from worker_agent.webhooks import StandardWebhooks, Submit, WebhookRequest

WEBHOOK_SECRET = "whsec_c3dlZXA="
THREAD = "main"
SENTENCE = "The quick brown fox jumps over the lazy dog, and then it takes the night train from Vienna to Venice. "
FILES_PER_DIRECTORY = 100
WORKSPACE_STEPS = 10

app = App()


# Tasks


@app.task
async def nothing() -> int:
    return 1


@app.task(attempts_max=1)
async def fail() -> None:
    raise ValueError("this task always fails")


@app.task
async def echo(records: list[dict[str, Any]] | None = None, text: str = "") -> list[dict[str, Any]] | str:
    return records or text


async def one() -> int:
    return 1


@app.task
async def steps(ctx: Context, size: int) -> int:
    return sum([await ctx.step("one", one) for _ in range(size)])


@app.task
async def parallel_steps(ctx: Context, size: int) -> int:
    return sum(await asyncio.gather(*(ctx.step(f"one-{number}", one) for number in range(size))))


@app.task
async def replay(ctx: Context, size: int) -> int:
    count = sum([await ctx.step("one", one) for _ in range(size)])
    if ctx.attempt == 1:
        raise ValueError("the next attempt replays the steps")
    return count


@app.task
async def children(ctx: Context, size: int) -> int:
    return sum(await asyncio.gather(*(ctx.call(nothing) for _ in range(size))))


@app.task
async def delayed_children(ctx: Context, size: int) -> int:
    return len([await ctx.submit(nothing, delay_s=3600) for _ in range(size)])


@app.task
async def signals(ctx: Context, size: int) -> int:
    return len([await ctx.wait_for("next") for _ in range(size)])


@app.task
async def ask(ctx: Context) -> None:
    await ctx.wait_for("approval", prompt="Send it?")


@app.task
async def tokens(ctx: Context, size: int) -> int:
    for _ in range(size):
        await ctx.emit("token ")
    return size


@app.task
async def log(ctx: Context, size: int) -> int:
    for number in range(size):
        ctx.log.warning("line %d", number)
    return size


@app.webhook("/hook", verify=StandardWebhooks(WEBHOOK_SECRET))
def hook(request: WebhookRequest) -> Submit:
    return Submit(nothing, user=request.json()["user"])


# State


@app.task
async def put_keys(ctx: Context, size: int) -> int:
    for number in range(size):
        await ctx.state.put(f"n{number:05}", SENTENCE)
    return size


@app.task
async def get_keys(ctx: Context, size: int) -> int:
    return [await ctx.state.get(f"n{number:05}") for number in range(size)].count(SENTENCE)


@app.task
async def list_keys(ctx: Context, size: int) -> int:
    return len(await ctx.state.keys())


@app.task
async def delete_keys(ctx: Context, size: int) -> int:
    keys = await ctx.state.keys()
    for key in keys:
        await ctx.state.delete(key)
    return len(keys)


@app.task
async def transactions(ctx: Context, size: int) -> int:
    async def increment() -> int:
        count: int = await ctx.state.get("count", 0) + 1
        await ctx.state.put("count", count)
        return count

    return max([await ctx.transaction("increment", increment) for _ in range(size)])


@app.task
async def large_value(ctx: Context, size: int) -> int:
    await ctx.state.put("large", "x" * 1000 * size)
    await ctx.commit()
    return len(await ctx.state.get("large")) // 1000


@app.task
async def append(ctx: Context, size: int) -> int:
    for _ in range(size):
        await ctx.state.append("log", SENTENCE)
    return size


@app.task
async def read_log(ctx: Context, size: int) -> int:
    return len(await ctx.state.entries("log"))


@app.task
async def cache_set(ctx: Context, size: int) -> int:
    for number in range(size):
        await ctx.cache.set(str(number), SENTENCE)
    return size


@app.task
async def cache_get(ctx: Context, size: int) -> int:
    return [await ctx.cache.get(str(number)) for number in range(size)].count(SENTENCE)


@app.task
async def cache_load(ctx: Context, size: int) -> int:
    return len([await ctx.cache.get_or_load(str(number), one) for number in range(size)])


# Threads


@app.task(serial="thread", summarize=False)
async def chat(message: str) -> str:
    return SENTENCE


@app.task
async def history(ctx: Context, size: int) -> int:
    assert await ctx.threads.get(THREAD).history()
    return size


@app.task
async def say(ctx: Context, size: int) -> int:
    for _ in range(size):
        await ctx.threads.get(THREAD).say(SENTENCE)
    return size


@app.task
async def open_threads(ctx: Context, size: int) -> int:
    for number in range(size):
        await ctx.threads.get(str(number)).say(SENTENCE)
    return size


@app.task
async def read_thread(ctx: Context, size: int) -> int:
    return len(await ctx.threads.get(THREAD).events(limit=size))


# Files


@app.task
async def blob(ctx: Context, size: int) -> int:
    await ctx.blobs.put("file", os.urandom(1000 * size))
    return len(await ctx.blobs.get("file")) // 1000


@app.task
async def list_blobs(ctx: Context, size: int) -> int:
    return len(await ctx.blobs.list())


@app.task
def write_files(ctx: BlockingContext, size: int) -> int:
    with ctx.workspace_path() as path:
        for number in range(size):
            directory = path / str(number // FILES_PER_DIRECTORY)
            directory.mkdir(exist_ok=True)
            (directory / str(number)).write_text(f"{number} {SENTENCE}")
    return size


@app.task
async def workspace_steps(ctx: Context, size: int) -> int:
    async with ctx.workspace_path():
        for _ in range(WORKSPACE_STEPS):
            await ctx.step("one", one)
    return size
