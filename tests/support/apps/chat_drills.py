"""The README's streaming chat, whose turns can also compute or leak."""

import os
import time

from worker_agent import App, Context

app = App()
leaked: list[bytes] = []


@app.task(serial="thread")
async def ask(ctx: Context, message: str, cpu_s: float = 0, leak_bytes: int = 0) -> str:
    leaked.append(b"x" * leak_bytes)
    until_s = time.thread_time() + cpu_s
    while time.thread_time() < until_s:
        pass
    return (await ctx.llm.reply()).text


@app.task
async def cache_tuning(ctx: Context) -> list[int]:
    """Return whether this process's cache compresses, its factor of memory, and whether it writes behind."""
    await ctx.cache.set("key", 1)
    return list(ctx.cache._tiers._shared.tuning)


@app.task
async def process_id() -> int:
    return os.getpid()
