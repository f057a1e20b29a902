"""The app for the requests of `costly_requests`. It accepts whatever the gateway lets through."""

import asyncio
from typing import Any

from coordinator.common.model.errors import Forbidden
from worker_agent import App, Context, FrontEnd
from worker_agent.common.protocol.webhooks import AdmittedCall
from worker_agent.webhooks import Reply, WebhookRequest
from worker_agent.webhooks.call_socket import CallSocketVerifier

app = App()


@app.task(serial="thread", chat=True, mcp=True, attempts_max=1)
async def echo(ctx: Context, message: str = "", extra: Any = None, front_end: FrontEnd | None = None) -> str:
    """Return the message, or its first megabyte."""
    ctx.log.info(message[:1_000])
    return message[:1_000_000]


@app.task(serial="thread", chat=True)
async def slow(ctx: Context, message: str) -> None:
    """Take as many seconds as the message says, like a model that writes a reply."""
    for _ in range(int(message) * 5):
        await ctx.emit("word ")
        await asyncio.sleep(0.2)


@app.task
async def large(ctx: Context, size_chars: int) -> str:
    """Emit and return much more than was sent."""
    for _ in range(8):
        await ctx.emit("\x01" * 80_000)
    return "a" * size_chars


class Anybody(CallSocketVerifier):
    """Passes every request and every WebSocket handshake, but admits no call."""

    async def verify(self, request: WebhookRequest) -> str:
        return "event"

    def admit(self, request: WebhookRequest) -> AdmittedCall:
        raise Forbidden("no call is expected")


@app.webhook("/hook", verify=Anybody())
def hook(request: WebhookRequest) -> Reply:
    return Reply("ok")
