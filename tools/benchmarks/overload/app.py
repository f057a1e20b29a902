"""The app of `tools/bench overload`. It is deployed alone, also on other commits, so it imports nothing from tools."""

import asyncio
import json
import time

from worker_agent import App, Context
from worker_agent.channels import Incoming, Outgoing, WebhookChannel
from worker_agent.webhooks import WebhookRequest

app = App()


@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str) -> str:
    """Run the README's turn."""
    return (await ctx.llm.reply()).text


@app.task(serial="thread", chat=True, priority="P0")
async def urgent(ctx: Context, message: str) -> str:
    """Run the same turn in the class of a phone call."""
    return (await ctx.llm.reply()).text


@app.task(serial="thread", chat=True)
async def blocking(ctx: Context, message: str) -> str:
    """Block the loop before the reply, as a synchronous library would."""
    time.sleep(0.05)  # noqa: ASYNC251
    return (await ctx.llm.reply()).text


@app.task(serial="thread", chat=True)
async def short(ctx: Context, message: str) -> str:
    """Answer with one token, without a model."""
    return "~"


@app.task
async def stall(ctx: Context) -> None:
    """Block the loop for a long time."""
    time.sleep(3)  # noqa: ASYNC251


@app.task(serial=True)
async def compute(ctx: Context) -> None:
    """Read and write the user's state, and use 20 ms of CPU time in between."""
    runs = await ctx.state.get("runs", 0)
    for _ in range(10):
        _spin(0.002)
        await asyncio.sleep(0.01)
    await ctx.state.put("runs", runs + 1)


@app.task(priority="P5")
async def chore(ctx: Context) -> None:
    """Use 60 ms of CPU time in the course of 4 s."""
    for _ in range(20):
        _spin(0.003)
        await asyncio.sleep(0.2)


def _spin(cpu_s: float) -> None:
    until_s = time.thread_time() + cpu_s
    while time.thread_time() < until_s:
        pass


@app.task(priority="P5")
async def greet(ctx: Context) -> None:
    """Speak first, in the model's words. The class is that of a recurring schedule's runs."""
    reply = await ctx.llm.chat([{"role": "user", "content": "Please say 20 after 0.5 seconds"}])
    await ctx.threads.get("main").say(reply.text)


class Loopback(WebhookChannel):
    """A messaging service that the benchmark plays. Each message names the port for its reply."""

    name = "loopback"
    joins_messages = False
    """Each message gets a reply of its own, so a lost one shows."""

    async def verify(self, request: WebhookRequest) -> str:
        """Accept every request."""
        return str(request.json()["id"])

    def parse(self, request: WebhookRequest) -> Incoming:
        """Return the message."""
        return Incoming(**request.json())

    async def send(self, message: Outgoing) -> None:
        """Hand a reply to the benchmark."""
        _, writer = await asyncio.open_connection("127.0.0.1", int(message.details["port"]))
        writer.write(json.dumps({"id": message.id, "address": message.address, "text": message.text}).encode())
        writer.close()
        await writer.wait_closed()


app.channel(Loopback(), task=ask)
