"""The app that the tests of `clusterctl deploy` copy and edit. `pricing` stands for an installed library."""

import asyncio
import importlib
import os
from pathlib import Path

import httpx

from worker_agent import App, Context, Step
from worker_agent.webhooks import Reply, Verifier, WebhookRequest

WORD = "one"
FIRST_STEP = os.environ.get("FIRST_STEP", "reserve")
SERVER = "import http.server as h; h.HTTPServer(('127.0.0.1', 8000), h.SimpleHTTPRequestHandler).serve_forever()"

app = App()
pricing = importlib.import_module("pricing")
files = app.resident("files", command=["python3", "-c", SERVER], port=8000, memory_mb=64)


async def until_exists(path: str) -> None:
    while not os.path.exists(path):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


async def word() -> str:
    return WORD


@app.health_check
def provider() -> bool:
    return not Path(os.environ["OUTAGE_FILE"]).exists()


@app.task
async def describe(ctx: Context, crash: bool = False) -> list[object]:
    if crash and ctx.attempt == 1:
        os._exit(1)
    return [WORD, pricing.PRICE, os.environ.get("GREETING")]


@app.task
async def ask(ctx: Context) -> str:
    return (await ctx.llm.chat("Name a fjord.")).text


@app.task(pool="chat")
async def talk(ctx: Context) -> str:
    for number in range(5):
        await ctx.emit(str(number))
        await ctx.step("think", asyncio.sleep, 0.05)
    return WORD


@app.task
async def slow(ctx: Context, gate: str, crash: bool = False) -> list[str]:
    if crash and ctx.attempt == 1:  # Its next attempts run in a process of their own.
        os._exit(1)

    async def first() -> str:
        await ctx.emit("started")
        await until_exists(gate)
        return WORD

    return [await ctx.step(Step("first", inputs=[gate]), first), await ctx.step("second", word)]


@app.task
async def order(ctx: Context) -> str:
    await ctx.step(FIRST_STEP, word)
    await ctx.wait_for("approval")
    return WORD


async def browse(http: httpx.AsyncClient) -> str:
    (await http.get("/")).raise_for_status()
    return WORD


@app.task(serial=True)
async def visit(ctx: Context) -> str:
    return await files.turn(ctx, browse)


class SlowVerifier(Verifier):
    async def verify(self, request: WebhookRequest) -> str:
        await asyncio.sleep(0.2)  # So that a reload always finds a request in progress.
        return "event"


def hook(request: WebhookRequest) -> Reply:
    return Reply(WORD)
