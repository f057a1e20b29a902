"""An app whose tasks are turns of threads. Its model is `scripted_model`."""

import json
from typing import Any

from tests.support.servers.visits import visit
from worker_agent import App, Context, UserFacingError

app = App()


@app.task(serial="thread", chat=True)
async def chat(ctx: Context, message: str) -> str:
    """Let the model answer, with the thread's history."""
    return (await ctx.llm.reply()).text


@app.task(serial="thread", chat=True)
async def agent(ctx: Context, messages: list[dict[str, Any]]) -> str:
    """Run the model's tool calls. `send` needs the user's approval, and all visit their `place`."""
    while (reply := await ctx.llm.chat(messages, stream=True)).tool_calls:
        messages.append(reply.message)
        for call in reply.tool_calls:
            name, place = call["function"]["name"], json.loads(call["function"]["arguments"])["place"]
            is_allowed = name != "send" or await ctx.wait_for("send", senders="user", prompt=f"Send {place}?") is True
            if is_allowed:
                await ctx.step(name, visit, place)
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": "done" if is_allowed else "denied"})
    return reply.text


@app.task(serial="thread")
def sign(message: str, name: str = "nobody") -> str:
    """Show an argument besides the message."""
    return f"{message}, {name}"


@app.task(serial="thread")
def echo(message: str) -> str:
    """Only return a string, or fail."""
    if message == "crash":
        raise ValueError("GET https://example.com/?key=secret-key has failed")
    if message == "refuse":
        raise UserFacingError("Your plan does not include that.", code="plan")
    return message.upper()


@app.task(serial="thread")
async def choose_drinks(ctx: Context, message: str) -> str:
    """Offer two alternatives twice."""
    chosen = [await ctx.select("tea", "water", senders="user", prompt="Which?") for _ in range(2)]
    return " ".join(each.name for each in chosen if each)


@app.task
async def heartbeat(ctx: Context, text: str) -> None:
    """Speak first."""
    await ctx.threads.get("main").say(text)


@app.task
async def refund(ctx: Context, senders: list[str] | None = None) -> str:
    """Return who has approved."""
    selected = await ctx.select("approval", senders=senders, prompt="Go on?")
    return selected.sender if selected else ""
