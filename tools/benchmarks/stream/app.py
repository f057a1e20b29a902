"""The app that our workers run in `tools/bench stream`."""

import os

from tools.benchmarks.stream.tokens import HISTORY_REPLY
from worker_agent import App, Context

app = App()


@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str, max_tokens: int | None = None) -> str:
    """Run the README's turn."""
    return (await ctx.llm.reply(max_tokens=max_tokens)).text


@app.task(serial="thread", chat=True, priority="P0")
async def urgent(ctx: Context, message: str, max_tokens: int | None = None) -> str:
    """Run the same turn in the class of a phone call."""
    return (await ctx.llm.reply(max_tokens=max_tokens)).text


@app.task(serial="thread", chat=True)
async def recite(ctx: Context, message: str) -> str:
    """Add a long reply to the history, without a model."""
    return HISTORY_REPLY


@app.task
async def process_id(ctx: Context) -> int:
    """Return the id of the handler process."""
    return os.getpid()
