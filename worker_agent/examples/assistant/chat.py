"""One turn of a conversation: the model answers, and calls tools on the way."""

import os
from functools import cache, partial
from typing import Any, cast

from pydantic import TypeAdapter

from worker_agent import App, Context, File, UserFacingError
from worker_agent.examples import voice

from . import agenda, memory, tools

ROUNDS_MAX = 15
VOICE_TYPES = ("audio/ogg", "audio/wav", "audio/x-wav") if "PIPER_VOICE" in os.environ else ()

app = App()
if VOICE_TYPES:
    app.include(voice.app)


@app.task(pool="gpt", serial="thread", chat=True)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message. A voice message also gets a spoken answer."""
    if not (thread := ctx.thread):
        return await converse(ctx, await ctx.history())
    await ctx.state.put("thread", thread.id)
    # Each message postpones these loops, so each calls the model once for a whole conversation.
    await agenda.add(ctx, "take_notes", thread.id, agenda.HOUR_S)
    await agenda.add(ctx, "heartbeat", thread.id, 2 * agenda.HOUR_S)
    await agenda.add(ctx, "daily_summary", thread.id)
    await ctx.commit()
    messages = await thread.history()
    if not (recordings := [file for file in await thread.attachments() if file.media_type in VOICE_TYPES]):
        return await converse(ctx, messages)
    words = await ctx.call(voice.transcribe, {"audio": await thread.download(recordings[0])})
    await thread.say(f"I heard: {words}")  # So that later turns have the words too.
    if answer := await converse(ctx, [*messages, {"role": "user", "content": words or "[silence]"}]):
        await thread.say("", [File(await ctx.call(voice.speak, {"text": answer}), "audio/wav", "answer.wav")])
    return answer


async def converse(ctx: Context, messages: list[dict[str, Any]]) -> str:
    """Stream the model's replies into the thread, and run its tool calls until it makes no more."""
    messages = [await memory.instructions(ctx), *messages]
    offered = {tool.__name__: tool for tool in await tools.available(ctx)}
    schemas = [describe(tool) for tool in offered.values()]
    for _ in range(ROUNDS_MAX):
        reply = await ctx.llm.chat(messages, tools=schemas, stream=True)
        if not reply.tool_calls:
            return reply.text
        messages.append(reply.message)
        for call in reply.tool_calls:
            result = await run_tool(ctx, offered, **call["function"])
            # If the user stops the turn, what a tool has done stays done, and the thread has its result.
            await ctx.commit()
            messages.append(await ctx.step("tool result", tool_message, call["id"], result))
    raise UserFacingError(f"I stopped after {ROUNDS_MAX} rounds of tools. Tell me if I should go on.")


async def tool_message(call_id: str, result: str) -> dict[str, Any]:
    """Return a result as a message. A step that returns one stores it in the thread."""
    return {"role": "tool", "tool_call_id": call_id, "content": result}


@cache
def describe(tool: tools.Tool) -> dict[str, Any]:
    """Return a tool's definition for the model."""
    function = {"name": tool.__name__, "description": tool.__doc__, "parameters": bind(tool, None).json_schema()}
    return {"type": "function", "function": function}


def bind(tool: tools.Tool, ctx: Context | None) -> TypeAdapter[Any]:
    """Return a validator that calls a tool with its other arguments."""
    return TypeAdapter(cast(Any, partial(tool, ctx)))


async def run_tool(ctx: Context, offered: dict[str, tools.Tool], name: str, arguments: str) -> str:
    """Check a call's arguments and make it. The model gets any error, so that it can try something else."""
    try:
        return str(await bind(offered[name], ctx).validate_json(arguments or "{}"))
    except Exception as error:
        return f"{type(error).__name__}: {error}"[:1_000]
