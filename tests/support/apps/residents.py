"""A small resident program, and tasks that use it.

The program keeps every message in a file, and answers with all of them, as an agent's next prompt would have them.
"""

import asyncio
import os
import sys
from datetime import UTC, datetime
from typing import Any

import httpx

from coordinator.common.config.sdk import LlmSettings
from worker_agent import App, Context, ResidentSetup, Step, current_context
from worker_agent.sdk.internals import Internals

PROGRAM = r"""
import gzip, json, os, pathlib, sys, threading, time, urllib.request, uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RUN, memory = uuid.uuid4().hex, {}
if os.environ["SECRET"] == "crash":
    sys.exit("cannot read my settings")
print("started")
with open("starts", "a") as file:
    file.write(RUN + "\n")

def lines(name):
    return pathlib.Path(name).read_text().splitlines() if os.path.exists(name) else []

def fetch(url):
    proxy = urllib.request.ProxyHandler({"http": os.environ["http_proxy"]})
    return urllib.request.build_opener(proxy).open(url, timeout=5).read().decode()

def beacon(url):
    while True:
        try:
            fetch(f"{url}?run={RUN}")
        except OSError:
            pass
        time.sleep(0.02)

def ask_model(text):
    messages = [{"role": "user", "content": text}]
    body = json.dumps({"model": os.environ["MODEL"], "messages": messages, "max_completion_tokens": 50}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if "grow_mb" in memory:  # It is asked whether it can sleep, so the next checkpoint is not a turn's.
            pathlib.Path("growth").write_bytes(bytes(memory["grow_mb"] << 20))
        self.reply(memory.get("sleep", True))

    def do_POST(self):
        order = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if "say" in order:
            with open("messages", "a") as file:
                file.write(order["say"] + "\n")
        if "break_off" in order:
            self.reply({"messages": []})
            os._exit(4)
        if "status" in order:
            return self.send_error(order["status"])
        if "delete" in order:
            os.remove(order["delete"])
        if "crash" in order:
            os._exit(3)
        if "ask" in order:
            ask_model(order["ask"])
        if "ask_later" in order:
            threading.Timer(0.2, lambda: [ask_model(each) for each in order["ask_later"]]).start()
        if "compress_mb" in order:
            self.send_response(200)
            self.send_header("Content-Encoding", "gzip")
            self.end_headers()
            return self.wfile.write(gzip.compress(bytes(order["compress_mb"] << 20)))
        if "noise_mb" in order:
            pathlib.Path("noise").write_bytes(os.urandom(order["noise_mb"] << 20))
        if "endless" in order:
            self.reply("")
            while True:
                print("x" * 1000)
                self.wfile.write(bytes(1 << 14))
        if "allocate_mb" in order:
            memory["ballast"] = bytearray(b"x") * (order["allocate_mb"] << 20)
        if "grow_mb" in order:
            memory["grow_mb"] = order["grow_mb"]
        if "later" in order:
            threading.Timer(0.1, pathlib.Path("later").write_text, [order["later"]]).start()
        if "beacon" in order:
            pathlib.Path("beacon").write_text(order["beacon"])
            threading.Thread(target=beacon, args=[order["beacon"]], daemon=True).start()
        memory["sleep"] = order.get("sleep", memory.get("sleep", True))
        time.sleep(order.get("pause_s", 0))
        found = {name: lines(name) for name in ("messages", "starts", "later")}
        self.reply({"run": RUN, "secret": os.environ["SECRET"], **found})

    def reply(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass

os.environ["no_proxy"] = os.environ["NO_PROXY"] = ""
for url in lines("beacon"):
    threading.Thread(target=beacon, args=[url], daemon=True).start()
ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
"""
MEMORY_MB = 100

app = App()
notes = app.resident("notes", command=[sys.executable, "-S", "-c", PROGRAM], port=8000, memory_mb=MEMORY_MB, idle_s=600)
other = app.resident("other", command=[sys.executable, "-S", "-c", PROGRAM], port=8000, memory_mb=MEMORY_MB, idle_s=1)


@notes.configure
@other.configure
async def configure(setup: ResidentSetup) -> dict[str, str]:
    if await setup.secret("key") == "crash the handler":
        os._exit(1)
    return {"SECRET": await setup.secret("key") or "", "MODEL": await setup.state.get("model", LlmSettings().model)}


@notes.before_sleep
@other.before_sleep
async def before_sleep(http: httpx.AsyncClient) -> datetime | bool:
    """The order `sleep` sets the answer: a truth value, or a Unix time."""
    answer = (await http.get("/")).json()
    return answer if isinstance(answer, bool) else datetime.fromtimestamp(answer, UTC)


async def relay(http: httpx.AsyncClient, order: dict[str, Any]) -> dict[str, Any]:
    ctx = current_context()
    await ctx.emit("sent")
    reply: dict[str, Any] = (await http.post("/v1/chat/completions", json=order)).raise_for_status().json()
    await asyncio.sleep(order.get("break_off", 0))
    if ctx.attempt <= order.get("fails_until", 0):
        raise RuntimeError("the turn failed after the program had stored the message")
    return reply


@app.task(serial=True)
async def tell(ctx: Context, order: dict[str, Any], resident: str = "notes") -> dict[str, Any]:
    return await {"notes": notes, "other": other}[resident].turn(ctx, relay, order)


@app.task(serial="thread")
async def talk(ctx: Context, message: str) -> dict[str, Any]:
    return await notes.turn(ctx, relay, {"say": message})


@app.task(serial="thread")
async def consult(ctx: Context, message: str) -> dict[str, Any]:
    return await notes.turn(ctx, relay, {"ask": message})


@app.task
async def tell_at_once(ctx: Context, order: dict[str, Any]) -> dict[str, Any]:
    return await notes.turn(ctx, relay, order)


@app.task
async def tell_slowly(ctx: Context, delay_s: float) -> dict[str, Any]:
    await asyncio.sleep(delay_s)
    return await notes.turn(ctx, relay, {})


@app.task
async def tell_and_cancel(ctx: Context, text: str) -> None:
    """Cancel a new turn just as its result is being written, store that, and fail."""
    journal, turn = Internals(ctx).replay.journal, asyncio.create_task(notes.turn(ctx, relay, {"say": text}))
    last_number, is_first = journal.last_number, not journal.unmatched
    while is_first and journal.last_number == last_number and not turn.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    if is_first and turn.cancel():
        await asyncio.wait([turn])
    else:
        await turn
    await ctx.step("store", lambda: None)
    if is_first:
        raise RuntimeError("again")


@app.task
async def tell_in_group(ctx: Context, text: str) -> None:
    async with asyncio.TaskGroup() as group:
        for each in (notes, other):
            group.create_task(each.turn(ctx, relay, {"say": text, "pause_s": 0.1}))


@app.task
async def tell_inside(ctx: Context, outer: str) -> list[str]:
    """Run a turn inside a "step" or a "turn"."""

    async def inner(*_: object) -> list[str]:
        return list((await notes.turn(ctx, relay, {"say": outer}))["messages"])

    return await (ctx.step(Step("outer", inputs=[]), inner) if outer == "step" else notes.turn(ctx, inner))


@app.task
async def response_bytes(ctx: Context, order: dict[str, Any]) -> int:
    async def measure(http: httpx.AsyncClient) -> int:
        return len((await http.post("/", json=order)).content)

    return await notes.turn(ctx, measure)


@app.task
async def tell_both(ctx: Context, text: str) -> list[list[str]]:
    """Use two residents, and then fail once, so that both turns are replayed."""
    replies = [await each.turn(ctx, relay, {"say": text}) for each in (notes, other)]
    if not await ctx.step("failed before", lambda: ctx.attempt) < ctx.attempt:
        raise RuntimeError("again")
    return [each["messages"] for each in replies]
