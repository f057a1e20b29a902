"""Handlers that put their input everywhere that the dashboard shows."""

import asyncio
from typing import Any

from worker_agent import App, Context

app = App()


@app.task()
async def echo(ctx: Context, text: str, seconds: float = 0) -> str:
    await ctx.emit(text)
    await asyncio.sleep(seconds)
    return text


@app.task(attempts_max=1)
async def fail_once(ctx: Context, text: str) -> str:
    await ctx.step(text, str, text)
    await (await ctx.quota.reserve(100)).settle(42)
    await ctx.quota.reserve(8)
    ctx.log.info("got %s", text)
    if ctx.attempt == 1:
        raise ValueError(text)
    return text


def decline(card: str) -> None:
    raise ValueError(f"card {card} is declined")


@app.task(attempts_max=2)
async def order(ctx: Context) -> None:
    await ctx.step("reserve", str, "5R")
    await ctx.step("charge", decline, f"<{ctx.attempt}>")


@app.task
async def ask(ctx: Context, prompt: str, senders: list[str] | None = None, takes: str = "bool") -> object:
    answer_type = {"bool": bool, "str": str, "list": list[int]}[takes]
    return await ctx.wait_for("ok", prompt=prompt, senders=senders, type=answer_type)


@app.task
async def choose(ctx: Context) -> object:
    answer = await ctx.select("ship", "hold", prompt="Order 7 is over the limit.")
    return answer and answer.name


@app.task()
async def shout(text: str) -> str:
    return text.upper()


@app.task()
async def hold(ctx: Context, text: str) -> None:
    await ctx.emit("holding")
    await asyncio.sleep(100)


app.pipeline("announce", echo, shout)
app.pipeline("relay", echo, hold)


@app.task
async def approve(ctx: Context) -> object:
    return await ctx.wait_for("approval")


@app.task
async def refund(ctx: Context, sender: str) -> object:
    answer = await ctx.select("refund", senders=[sender])
    return answer and answer.sender


@app.task
async def buy(ctx: Context, senders: str | None = "user") -> list[object]:
    return [await ctx.wait_for("ok", senders=senders, prompt=f"Charge {amount}?") for amount in (10, 900)]


@app.task
async def delegate(ctx: Context, text: str) -> None:
    await ctx.call("shout", {"text": text})
    await ctx.state.put("note", text)
    await ctx.state.append("history", *range(5_000), text)
    await ctx.schedule("daily", "shout", {"text": text}, every_s=86_400)
    ctx.log.info("asking about %s", text)
    await ctx.wait_for("approval")
    ctx.log.info("approved")


@app.task(serial="thread")
async def talk(ctx: Context, message: str) -> str:
    assert ctx.thread
    files = [await ctx.thread.download(each) for each in await ctx.thread.attachments()]
    return f"{message} {files} {await ctx.wait_for('go', senders='user', prompt=f'Say {message}?', type=Any)}"


@app.task
async def notify(ctx: Context, count: int) -> None:
    for number in range(count):
        await ctx.threads.get("news").say(f"item {number}.")


@app.task
async def many(ctx: Context) -> None:
    await asyncio.gather(*(ctx.step(f"s{number}", asyncio.sleep, 0, "<" * 5_000) for number in range(450)))
    ctx.log.info("\n".join(f"line {number}." for number in range(3_000)))
