"""The app of `threads`, with the turns that are hard to render."""

import asyncio
import json
from typing import Any
from uuid import uuid4

from coordinator.api.v1.thread_pb2 import ExpectedAnswer
from tests.support.apps.threads import app
from tests.support.servers.visits import visit
from worker_agent import Context, File, FrontEnd, Step
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.threads import ToolCall, message_entry

__all__ = ["app"]

PAY = {"type": "function", "function": {"name": "pay", "parameters": {"type": "object", "properties": {}}}}


@app.task(serial="thread")
async def fickle(ctx: Context, message: str) -> None:
    """Think and say something else in each attempt, and visit the place `message` half-way."""

    async def speak() -> None:
        await ctx.emit({"reasoning": f"hmm {(word := uuid4().hex)}"})
        await ctx.emit(f"say {word}")
        await visit(message)
        await ctx.emit(" done")

    await ctx.step(Step("speak", inputs=[message]), speak)


@app.task(serial="thread")
async def taker(ctx: Context, message: str) -> str:
    """Visit the place `message`, take the waiting messages, and ask before replying to all."""
    await ctx.step("visit", visit, message)
    taken = await ctx.take_pending()
    return f"{1 + len(taken)} messages: {await ctx.wait_for('reply', senders='user', prompt='Reply?')}"


@app.task(serial="thread")
async def batch(ctx: Context, message: str) -> str:
    """Ask one question about two tool calls, as LangChain's human-in-the-loop middleware does."""
    calls = [ToolCall(f"call_{name}", name, '{"n": 1}') for name in ("pay", "ship")]
    answer = await Adapter(ctx).approval("both", calls, prompt="Pay and ship?")
    return str(answer and answer.value)


@app.task(serial="thread")
async def mailer(ctx: Context, message: str) -> str:
    """Ask about a model's call that has the message as its argument."""
    calls = [ToolCall("call_mail", "mail", json.dumps({"prompt": message}))]
    await Adapter(ctx).show("call", 0, [message_entry(calls)])
    answer = await Adapter(ctx).approval("mail", calls)
    return str(answer and answer.value)


@app.task(serial="thread")
async def pair(ctx: Context, message: str) -> str:
    """Ask about two tool calls at once, as an adapter does."""
    await ctx.emit("Asking.")
    asked = (Adapter(ctx).approval(name, [ToolCall(f"call_{name}", name, '{"n": 1}')]) for name in ("pay", "ship"))
    with Adapter(ctx).acting_for_handler():
        return str([each and each.value for each in await asyncio.gather(*asked)])


@app.task(serial="thread")
async def shop(ctx: Context, messages: list[dict[str, Any]], front_end: FrontEnd | None = None) -> str:
    """Let the model use the page's context and tools. Its own tool `pay` needs an approval, and visits its `place`."""
    front_end = front_end or FrontEnd()
    messages[-1:-1] = front_end.messages()
    while (reply := await ctx.llm.chat(messages, tools=[PAY, *front_end.tools], stream=True)).tool_calls:
        messages.append(reply.message)
        for call in reply.tool_calls:
            if call["function"]["name"] != "pay":
                messages.append(await front_end.call(ctx, call))
                continue
            is_allowed = await ctx.wait_for("pay", senders="user", prompt="Pay?") is True
            if is_allowed:
                await ctx.step("pay", visit, json.loads(call["function"]["arguments"])["place"])
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": "paid" if is_allowed else "denied"})
    return reply.text


@app.task(serial="thread")
async def pause(ctx: Context, message: str) -> None:
    """Wait in the middle of a message for a signal that is not the user's."""
    await ctx.emit("before")
    await ctx.wait_for("go")
    await ctx.emit(" after")


@app.task(serial="thread")
async def send_back(ctx: Context, message: str) -> None:
    """Return the message's files, and quote its text."""
    assert ctx.thread
    attachments = await ctx.thread.attachments()
    files = [File(await ctx.thread.download(each), each.media_type, each.filename) for each in attachments]
    await ctx.thread.say("", files)
    await ctx.thread.say(message, is_notice=True)


@app.task(serial="thread")
async def ask_name(ctx: Context, message: str) -> str:
    return f"Hello, {await ctx.wait_for('name', senders='user', prompt='Your name?', type=str)}"


@app.task(serial="thread")
async def fill_in(ctx: Context, message: str) -> str:
    """Ask for an object, as a graph's node may, and return its city."""
    schema = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
    expects = ExpectedAnswer(schema=json.dumps(schema), refuses_yes=True, refuses_no=True)
    answer = await Adapter(ctx).approval("trip", [], prompt="Where to?", expects=expects)
    assert answer
    return str(answer.value["city"])
