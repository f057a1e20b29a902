"""A small agent with memory. It needs no API key and no download. See assistant/ for one that calls a model."""

import asyncio

from worker_agent import App, Context

app = App()


def ask_model(history: list[str], number: int, message: str) -> str:
    """Reply from the recent conversation, which alternates between messages and replies."""
    reply = f"Message {number}: you said {message!r}."
    return f"{reply} Before that, you said {history[-2]!r}." if history else reply


@app.task(pool="gpt", priority="P2", serial=True)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message and add both to the user's history."""
    history = await ctx.state.tail("history", 50)
    number = await ctx.state.length("history") // 2 + 1
    reply = await ctx.step("ask", ask_model, history, number, message)
    await ctx.emit(reply)
    await ctx.state.append("history", message, reply)
    return reply


@app.task(pool="gpt", serial=True)
async def confirm(ctx: Context, question: str) -> bool:
    """Wait up to a day for the signal `approval`, without a slot. The user can chat meanwhile."""
    await ctx.state.append("confirmations", question)
    is_approved = await ctx.wait_for("approval", timeout_s=86_400, senders="user", prompt=question) is True
    await ctx.state.append("confirmations", is_approved)
    return is_approved


@app.task(pool="gpt")
async def think(seconds: float) -> None:
    """Occupy a slot like a slow model call."""
    await asyncio.sleep(seconds)
