"""The application behind the tests of the task client and commands. Tests control its handlers through files."""

import asyncio
from pathlib import Path

from worker_agent import App, Context

app = App()


@app.task(pool="gpt", serial=True)
async def chat(ctx: Context, message: str) -> str:
    """Reply with the user's history."""
    history = [*await ctx.state.get("history", []), message]
    await ctx.emit({"turn": len(history)})
    await ctx.state.put("history", history)
    return " ".join(history)


@app.task(attempts_max=1)
def read(path: str) -> str:
    """Return a file's contents, or fail if it is missing."""
    return Path(path).read_text()


@app.task
async def hold(path: str) -> None:
    """Run until a file exists."""
    while True:
        if await asyncio.to_thread(Path(path).exists):
            return
        await asyncio.sleep(0.02)
