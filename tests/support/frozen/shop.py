"""The app whose tasks wait in the frozen data. Their journals must replay, so add tasks instead of changing these."""

import os
from dataclasses import dataclass

from worker_agent import App, Context

app = App()


@dataclass
class Receipt:
    cents: int
    release: str


def charge(cents: int, *, tip: int) -> Receipt:
    """Name the release that runs the step, so that a repetition shows."""
    return Receipt(cents + tip, os.environ["SHOP_RELEASE"])


@app.task
async def order(ctx: Context) -> str:
    receipt = await ctx.step("charge", charge, 200, tip=50)
    await ctx.state.append("orders", "charged")
    approver = await ctx.wait_for("approval")
    await ctx.state.append("orders", "approved")
    return f"{receipt.cents} charged by {receipt.release}, approved by {approver}"


@app.task
async def pack(ctx: Context) -> str:
    receipt = await ctx.step("postage", charge, 5, tip=0)
    await ctx.sleep(3_600)
    return f"packed by {receipt.release}"


@app.task
async def deliver(ctx: Context) -> str:
    return await ctx.call(pack)


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    reply = await ctx.llm.reply()
    if message == "book it" and not await ctx.wait_for("booking", senders="user", prompt="Book the trip?"):
        return "not booked"
    return reply.text


@app.task
async def remind(ctx: Context, topic: str) -> None:
    await ctx.state.put(f"reminded/{topic}", os.environ["SHOP_RELEASE"])


@app.task
async def read_motto(ctx: Context) -> bool:
    async def is_intact() -> bool:
        return await ctx.secrets.get("motto") == "not a secret"

    return await ctx.step("read", is_intact)
