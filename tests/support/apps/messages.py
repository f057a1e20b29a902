"""Turns that take messages or have children. Each waits at a gate, which is a file that the test creates."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from worker_agent import App, BlockingContext, Context, PermanentError

app = App()


async def hold(gate: str) -> None:
    while gate and not Path(gate).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


@app.task(serial=True)
async def chat(ctx: Context, text: str, gate: str = "", takes: bool = True) -> str:
    async def answer(texts: str) -> None:
        await ctx.emit(texts)
        await hold(gate)

    texts = text + "".join(each.arguments["text"] for each in (await ctx.take_pending() if takes else ()))
    await ctx.step("answer", answer, texts)
    if text == "!":
        raise PermanentError("no answer")
    await ctx.state.put("history", [*await ctx.state.get("history", []), texts])
    return texts


@app.task(serial=True)
async def approve(ctx: Context, text: str) -> str:
    texts = text + "".join(each.arguments["text"] for each in await ctx.take_pending())
    await ctx.state.put("history", [*await ctx.state.get("history", []), texts])
    if text == "a":
        await ctx.emit(await ctx.submit("leaf", {"gate": "never"}))
        await ctx.wait_for("first", timeout_s=600)
        await ctx.emit("woken")
        await ctx.wait_for("second", timeout_s=600)
    return texts


@app.task(serial=True, on_busy="interrupt")
async def delegate(ctx: Context, gate: str) -> int:
    gates = [gate, *(each.arguments["gate"] for each in await ctx.take_pending())]
    await ctx.call("leaf", {"gate": gates[-1]})
    return len(gates)


@app.task(serial=True)
async def pause(gate: str) -> None:
    await hold(gate)


@app.task(serial=True, on_busy="interrupt")
def plain(ctx: BlockingContext, text: str) -> str:
    texts = text + "".join(each.arguments["text"] for each in ctx.take_pending())
    while len(texts) < 2:
        ctx.emit("thinking")
        time.sleep(0.02)
    return texts


@app.task(pool="other")
async def leaf(gate: str) -> None:
    await hold(gate)


@app.task
async def middle(ctx: Context, gate: str) -> str:
    return await ctx.submit("leaf", {"gate": gate})


app.pipeline("line", leaf, leaf)


@app.task
async def parent(ctx: Context, gate: str, depth: int) -> None:
    arguments = {"gate": gate}
    attached = [await ctx.submit("leaf", arguments, delay_s=600)]
    await ctx.sleep(0.1)  # A delayed child exists only once it has committed.
    attached += [await ctx.call("middle", arguments), await ctx.submit("line", arguments)]
    if depth:
        attached.append(await ctx.submit("parent", {"gate": gate, "depth": depth - 1}))
    await ctx.emit([await ctx.submit("leaf", arguments, detached=True), *attached])
    await ctx.result(attached[-1])
