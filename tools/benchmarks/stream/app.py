"""The app that our workers run in `tools/bench stream`."""

import asyncio
import json

from tools.benchmarks.stream.tokens import paced_tokens
from tools.benchmarks.turn.work import tool_result
from worker_agent import App, Context, current_context

app = App()


async def call_tool(duration_s: float) -> str:
    """Take as long as a real tool, and return 2 KB."""
    await asyncio.sleep(duration_s)
    return tool_result(0)


async def speak(tokens: int) -> str:
    """Emit a reply token by token, and return all of it."""
    ctx, reply = current_context(), ""
    async for token in paced_tokens(tokens):
        await ctx.emit(token)
        reply += token
    return reply


@app.task(serial=True)
async def emit(ctx: Context, steps_s: list[float], tokens: int) -> str:
    """Run the steps, and stream through `ctx.emit`."""
    for duration_s in steps_s:
        await ctx.step("tool", call_tool, duration_s)
    reply = await ctx.step("speak", speak, tokens)
    await ctx.state.append("history", reply)
    return reply


@app.task(chat=True, serial=True)
async def llm(ctx: Context, message: str, steps_s: list[float], tokens: int) -> str:
    """Run the steps, and stream the provider's reply through `ctx.llm`."""
    for duration_s in steps_s:
        await ctx.step("tool", call_tool, duration_s)
    reply = await ctx.llm.chat(message, stream=True, max_tokens=tokens)
    await ctx.state.append("history", reply.text)
    return reply.text


@app.task(serial="thread")
async def thread(ctx: Context, message: str) -> str:
    """Do what `emit` does, with the thread as the history. The message has its arguments as JSON."""
    arguments = json.loads(message)
    for duration_s in arguments["steps_s"]:
        await ctx.step("tool", call_tool, duration_s)
    return await ctx.step("speak", speak, arguments["tokens"])
