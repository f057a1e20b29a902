"""An agent that leaves evidence of repeated steps and repeated state changes."""

import asyncio
import secrets
from pathlib import Path

from worker_agent import App, Context

app = App()


@app.task(pool="chat", serial=True, attempts_max=10)
async def append(ctx: Context, number: int, directory: str) -> list[int]:
    token = await ctx.step("draw", secrets.token_hex)
    await asyncio.to_thread(Path(directory, f"{ctx.user}-{number}-{token}").touch)
    await asyncio.sleep(0.05)
    history = [*await ctx.state.get("history", []), number]
    await ctx.state.put("history", history)
    return history


@app.task(pool="sum", attempts_max=10)
async def total(ctx: Context, history: list[int]) -> int:
    await ctx.emit(len(history))
    return sum(history)


app.pipeline("append_and_sum", append, total)
