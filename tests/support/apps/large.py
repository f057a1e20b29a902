"""Handlers that pass large values around, and do nothing to allow for their size."""

import hashlib
import os
from random import Random
from typing import Any

from tests.support.apps.messages import hold
from worker_agent import App, BlockingContext, Context

app = App()
app.task(serial=True, name="pause")(hold)


def noise(size_bytes: int, seed: int = 0) -> bytes:
    """Return bytes that do not compress."""
    return Random(seed).randbytes(size_bytes)


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


@app.task
async def reverse(data: bytes) -> bytes:
    return data[::-1]


@app.task
def checksum(data: bytes) -> str:
    return digest(data)


@app.batch(size=2)
def lengths(text: list[str]) -> list[int]:
    return [len(each) for each in text]


app.pipeline("reversed_checksum", reverse, checksum)


def random_text(size_bytes: int) -> str:
    return os.urandom(size_bytes // 2).hex()


@app.task(cross_user=True)
async def remember(ctx: Context, size_bytes: int, child_user: str | None = None) -> list[Any]:
    """Take a large step and a child's large result through a retry, and keep both in the state."""
    text = await ctx.step("draw", random_text, size_bytes)
    echoed = await ctx.call("echo", {"text": text}, user=child_user)
    if ctx.attempt == 1:
        raise RuntimeError("try again")
    previous = await ctx.state.get("text", "")
    await ctx.state.put("text", text)
    return [echoed == text == await ctx.state.get("text"), len(previous)]


@app.task(serial=True)
async def converse(ctx: Context, text: str, failure_marker: str) -> str:
    """Take large messages, commit a change of every kind at a wait, fail once after it, and return a large result."""
    texts = [text, *(each.arguments["text"] for each in await ctx.take_pending())]
    await ctx.state.put("draft", await ctx.state.get("draft", "") + "".join(texts))
    await ctx.state.append("sizes", *map(len, texts))
    await ctx.blobs.put("transcript", (each.encode() for each in texts))
    await ctx.schedule("heartbeat", "echo", {"text": "hello"}, every_s=86_400)
    reminder = await ctx.submit("echo", {"text": texts[-1]}, delay_s=0.1)
    await ctx.emit(reminder)
    ending = await ctx.wait_for("approval")
    if not os.path.exists(failure_marker):  # noqa: ASYNC240
        os.mkdir(failure_marker)
        raise RuntimeError("try again")
    await ctx.state.put("draft", ending)
    await ctx.state.append("sizes", len(await ctx.state.keys()))
    return (await ctx.blobs.get("transcript")).decode()


@app.task
async def read_and_wait(ctx: Context) -> int:
    text = await ctx.state.get("text")
    await ctx.wait_for("go")
    return len(text)


@app.task
async def echo(text: str) -> str:
    return text


@app.task
async def copy(ctx: Context, source: str, target: str, fails: bool = False) -> list[Any]:
    await ctx.blobs.put(target, ctx.blobs.stream(source))
    if fails:
        raise RuntimeError("after the upload")
    return list(await ctx.blobs.list())


@app.task
def move(ctx: BlockingContext, source: str, target: str) -> list[Any]:
    ctx.blobs.put(target, ctx.blobs.stream(source))
    ctx.blobs.delete(source)
    return [ctx.blobs.size(source), digest(ctx.blobs.get(target)), [each.name for each in ctx.blobs.list()]]
