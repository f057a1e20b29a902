"""Tasks that leave a user's data in every place that an erasure must reach."""

import asyncio
import logging
from pathlib import Path

from worker_agent import App, Context
from worker_agent.errors import PermanentError

app = App()


@app.task(serial=True)
async def remember(ctx: Context, text: str) -> list[object]:
    """Return what the user had before."""
    before = [await ctx.state.tail("history", 5), await ctx.cache.get("last")]
    await ctx.state.append("history", text)
    await ctx.cache.set("last", text)
    await ctx.schedule("daily", remember, {"text": text}, every_s=300 * 86_400)
    return before


@app.task(pool="other")
async def fail(ctx: Context, text: str) -> None:
    print(text)  # noqa: T201
    logging.getLogger(__name__).warning("%s", text)
    raise PermanentError(text)


@app.task(pool="other")
async def wait(ctx: Context, text: str) -> None:
    await ctx.submit("remember", {"text": text}, delay_s=3600)
    await ctx.wait_for("never")


@app.task
async def hold(ctx: Context, text: str, marker: str) -> None:
    await ctx.state.put("held", text)
    await asyncio.to_thread(Path(marker).touch)
    await asyncio.Event().wait()


@app.task(cross_user=True)
async def notify(ctx: Context, text: str, to: str) -> str:
    child = await ctx.submit("remember", {"text": text * 100_000}, user=to, delay_s=3600)
    await ctx.wait_for("go")
    try:
        await ctx.result(child)
    except Exception as error:
        return type(error).__name__
    return "delivered"


@app.task(serial=True)
async def converse(ctx: Context, text: str) -> list[int]:
    """Take the next message, and return the lengths of both after a signal."""
    while not (taken := await ctx.take_pending()):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await ctx.wait_for("go")
    return [len(text), *(len(each.arguments["text"]) for each in taken)]


@app.task
async def echo(ctx: Context, text: str) -> str:
    return text


@app.task
async def look_up(ctx: Context, text: str) -> str:
    """Return the cached text, or else cache this one."""

    async def load() -> str:
        return text

    return str(await ctx.cache.shared.get_or_load("shared", load))


app.pipeline("stages", echo, wait)
