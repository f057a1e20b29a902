"""The app that `tools/bench deploy` copies, and edits before each deployment."""

import asyncio

from worker_agent import App, Context

VERSION = 0
PROMPT = f"Prompt {VERSION}"

app = App()
app.pool("default", slots=64)


@app.task(serial=True)
async def turn(ctx: Context) -> tuple[int, str]:
    """Stream a model's reply. Return the user's count of turns, and the reply."""
    turns: int = await ctx.state.get("turns", 0)
    reply = await ctx.llm.chat(PROMPT, stream=True)
    await ctx.state.put("turns", turns + 1)
    return turns + 1, reply.text


@app.task
async def wait(ctx: Context) -> int:
    """Record a step, and wait for a signal. Return the version."""
    await ctx.step("model", asyncio.sleep, 0)
    await ctx.wait_for("go", timeout_s=86_400)
    return VERSION
