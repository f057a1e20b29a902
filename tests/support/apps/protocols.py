"""The threads app, with MCP tools and more chat tasks. The conformance suite dictates the names of its tools."""

import asyncio
from typing import Any

import mcp_types as types
from pydantic import BaseModel

from tests.support.apps.threads import app as app
from tests.support.servers.visits import visit
from worker_agent import Context, PermanentError, Step, UserFacingError

IMAGE = types.ImageContent(data="AAAA", mime_type="image/png")
RESOURCE = types.EmbeddedResource(resource=types.TextResourceContents(uri="test://a", mime_type="text/plain", text="a"))


class Receipt(BaseModel):
    place: str
    answers: list[Any]


@app.task(mcp=True)
async def order(ctx: Context, place: str, questions: int = 0, senders: str = "user") -> Receipt:
    """Visit a place, and then ask."""
    await ctx.emit("leaving")
    await ctx.step("visit", visit, place)
    answers = [await ctx.wait_for("ok", senders=senders, prompt=f"Question {n}?") for n in range(questions)]
    return Receipt(place=place, answers=answers)


@app.task(mcp=True)
async def choose(ctx: Context) -> list[Any]:
    selected = await ctx.select("tea", "coffee", senders="user", prompt="Which?")
    return [selected.name, selected.value] if selected else []


@app.task(chat=True, serial="thread")
async def cut(ctx: Context, message: str, how: str) -> str | None:
    """Call the model in some way. The reply comes from the journal after a failed attempt."""

    async def stock() -> str:
        import openai

        async with openai.AsyncOpenAI() as client:
            return str((await client.responses.create(model="gpt-4o", input=message)).output_text)

    await ctx.emit({"reasoning": "Hm."})
    asked = [{"role": "user", "content": message}]
    text = (
        await ctx.step(Step("stock", inputs=[message]), stock)
        if how == "stock"
        else (await ctx.llm.chat(asked, stream=how == "emit")).text
    )
    if ctx.attempt == 1:
        raise RuntimeError("again")
    return None if how == "emit" else "something else" if how == "private" else text


@app.task(chat=True, serial=True)
async def ask_once(ctx: Context, message: str) -> str:
    return str(await ctx.wait_for("ok", senders="user", prompt="Go on?"))


@app.task(mcp="quick")
def greet(name: str) -> str:
    return f"Hello, {name}!"


@app.task(mcp=True)
async def slow_compute(seconds: float, label: str = "") -> str:
    await asyncio.sleep(seconds)
    return label or "done"


@app.task(mcp="task")
def failing_job() -> None:
    raise UserFacingError("The job cannot be done.", code="impossible")


@app.task(mcp=True)
def protocol_error_job() -> None:
    raise PermanentError("GET https://example.com/?key=secret-key has failed")


@app.task(mcp=True)
async def confirm_delete(ctx: Context, filename: str) -> bool:
    return await ctx.wait_for("delete", senders="user", prompt=f"Delete {filename}?", type=Any) is True


@app.task(mcp=True)
async def multi_input(ctx: Context) -> list[Any]:
    """Ask twice at once, as an adapter does for parallel tool calls."""
    from worker_agent.sdk.adapter import Adapter

    async def ask(name: str) -> Any:
        with Adapter(ctx).acting_for_handler():
            return await ctx.wait_for(name, senders="user", prompt=f"{name}?", type=Any)

    return list(await asyncio.gather(ask("first"), ask("second")))


@app.task(mcp="quick")
async def test_tool_with_task(ctx: Context) -> str:
    return f"Hello, {await ctx.wait_for('name', senders='user', prompt='Your name?', type=Any)}!"


@app.task(mcp="quick")
async def test_elicitation(ctx: Context, message: str) -> str:
    return str(await ctx.wait_for("reply", senders="user", prompt=message, type=Any))


@app.task(mcp="quick")
def test_simple_text() -> str:
    return "text"


@app.task(mcp="quick")
def test_image_content() -> types.CallToolResult:
    return types.CallToolResult(content=[IMAGE])


@app.task(mcp="quick")
def test_audio_content() -> types.CallToolResult:
    return types.CallToolResult(content=[types.AudioContent(data="AAAA", mime_type="audio/wav")])


@app.task(mcp="quick")
def test_embedded_resource() -> types.CallToolResult:
    return types.CallToolResult(content=[RESOURCE])


@app.task(mcp="quick")
def test_multiple_content_types() -> types.CallToolResult:
    return types.CallToolResult(content=[types.TextContent(text="text"), IMAGE, RESOURCE])


@app.task(mcp="quick")
def test_error_handling() -> None:
    raise PermanentError("always")


@app.task(mcp="quick")
async def test_tool_with_progress(ctx: Context) -> str:
    for percent in (0, 50, 100):
        await ctx.emit({"percent": percent})
    return "done"
