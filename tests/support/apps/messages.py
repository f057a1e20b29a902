"""Turns that take messages or have children. Each waits at a gate, which is a file that the test creates."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.apps import user_secrets
from worker_agent import App, Context, Step

app = App()
app.include(user_secrets.app)


async def hold(gate: str) -> None:
    while gate and not Path(gate).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


@app.task(serial=True)
async def chat(ctx: Context, text: str, gate: str = "", takes: bool = True) -> str:
    async def answer(texts: str) -> None:
        await ctx.emit(texts)
        await hold(gate)

    texts = text + "".join(each.arguments["text"] for each in (await ctx.take_pending() if takes else ()))
    await ctx.step(Step("answer", inputs=[gate], retries=1), answer, texts)
    await ctx.state.put("history", [*await ctx.state.get("history", []), texts])
    return texts


@app.task(serial=True, on_busy="interrupt")
async def delegate(ctx: Context, gate: str) -> int:
    gates = [gate, *(each.arguments["gate"] for each in await ctx.take_pending())]
    await ctx.call("leaf", {"gate": gates[-1]})
    return len(gates)


@app.task(serial=True)
async def pause(gate: str) -> None:
    await hold(gate)


@app.task(pool="other")
async def leaf(gate: str) -> None:
    await hold(gate)
