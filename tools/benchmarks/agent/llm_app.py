"""Handlers that time one way of calling a model."""

import asyncio
import functools
import time
from typing import Any

import openai

from worker_agent import App, Context

app = App()
app.pool("default", slots=16)


@functools.cache
def client(url: str, key: str) -> Any:
    """Return a pooled client."""
    return openai.AsyncOpenAI(base_url=url, api_key=key, max_retries=0)


@app.task
async def chat(
    ctx: Context, request: dict[str, Any], url: str = "", key: str = "no-key", count: int = 1
) -> list[float]:
    """Return the milliseconds of `count` calls through ctx.llm, or through the bare library if `url` is given."""
    samples = []
    for _ in range(count):
        started_s = time.perf_counter()
        if url:
            await client(url, key).post("/chat/completions", body=request, cast_to=object)
        else:
            await ctx.llm.chat(**request)
        samples.append(1000 * (time.perf_counter() - started_s))
    return samples


@app.task
async def prompt_tokens(ctx: Context, request: dict[str, Any]) -> int:
    """Return the server's count of prompt tokens."""
    return (await ctx.llm.chat(**request)).prompt_tokens


@app.task
async def complete(ctx: Context, groups: list[list[dict[str, Any]]]) -> float:
    """Return the seconds to complete the groups in order, and the requests of each group concurrently."""
    started_s = time.perf_counter()
    for group in groups:
        await asyncio.gather(*(ctx.llm.complete(**request) for request in group))
    return time.perf_counter() - started_s
