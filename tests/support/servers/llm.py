"""A scripted model provider, and an app that calls it."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web

from coordinator.dev.ports import free_ports
from worker_agent import App, BlockingContext, Context
from worker_agent.runtime.metering.meter import REPORT_INTERVAL_S

USAGE = {"prompt_tokens": 30, "completion_tokens": 12}
TOKENS = 42
STALLED_WORDS = ["one ", "two ", "and ", "ten "]
STALLED_TOKENS = 11
"""The estimate of the prompt "stall", and those words."""
HI: Any = {"role": "user", "content": "hi"}
PROGRAM = """
import json, sys, urllib.request as http
body = json.dumps({"model": "gpt-6.1-terra", "messages": [{"role": "user", "content": "hi"}]}).encode()
request = http.Request(sys.argv[1] + "/chat/completions", body, {"Authorization": "Bearer " + sys.argv[2]})
print(json.load(http.build_opener(http.ProxyHandler({})).open(request))["choices"][0]["message"]["content"])
"""

app = App()


@app.task(pool="gpt")
async def ask(ctx: Context, request: dict[str, Any], failures: int = 0) -> Any:
    reply = await (ctx.llm.complete(**request) if "prompt" in request else ctx.llm.chat(**request))
    if ctx.attempt <= failures:
        raise RuntimeError("failed after the call")
    return reply


@app.task(pool="gpt")
async def ask_all(ctx: Context, questions: list[str]) -> list[str]:
    return [reply.text for reply in await asyncio.gather(*(ctx.llm.chat(each, max_tokens=100) for each in questions))]


@app.task(pool="gpt")
async def announce_and_ask(ctx: Context) -> None:
    await ctx.emit("asking")
    await ctx.llm.chat("hi", stream=True)


@app.task(pool="gpt")
def ask_blocking(ctx: BlockingContext) -> str:
    return ctx.llm.chat("a").text + ctx.llm.complete("b").text


@app.task(pool="gpt", attempts_max=1)
async def stall(ctx: Context, then: str = "wait") -> None:
    """Get four words of a stream that never ends. Then wait, or fail, or crash the process."""
    call = asyncio.ensure_future(ctx.llm.chat("stall", stream=True, max_tokens=16_000))
    if then == "wait":
        await call
    call.add_done_callback(lambda _: call.cancelled() or call.exception())
    await ctx.wait_for("now")
    if then == "crash":
        for delay_s in (REPORT_INTERVAL_S, 0.01, 0.01, 0.01):  # The report's timer is on this loop, and fires first.
            await asyncio.sleep(delay_s)
        os._exit(1)
    call.cancel()  # The attempt would let it finish.
    raise RuntimeError("failed during the call")


@app.task(pool="gpt", attempts_max=1)
def stall_blocking(ctx: BlockingContext) -> None:
    ctx.llm.chat("stall", stream=True, max_tokens=16_000)


@app.task(pool="gpt", attempts_max=2)
async def ask_openai(ctx: Context, failures: int = 0) -> str:
    """Call the model with a client of its own, in a step."""
    import openai

    async def call() -> str:
        async with openai.AsyncOpenAI(base_url=os.environ["TEST_MODEL_URL"], api_key="own") as client:
            chunks = await client.chat.completions.create(model="own", messages=[HI], max_tokens=50, stream=True)
            return "".join(
                [each.choices[0].delta.content or "" async for each in chunks if each.choices and each.choices[0].delta]
            )

    text = await ctx.step("call", call)
    if ctx.attempt <= failures:
        raise RuntimeError("failed after the call")
    return text


@app.task(pool="gpt", attempts_max=1)
async def block_loop() -> list[str]:
    """Call the model on the event loop, and then from a thread for which the loop waits."""
    import requests

    def call() -> str:
        url = f"{os.environ['TEST_MODEL_URL']}/chat/completions"
        reply = requests.post(url, json={"model": "own", "messages": [HI]}, timeout=60)
        return str(reply.json()["choices"][0]["message"]["content"])

    with ThreadPoolExecutor() as pool:
        return [call(), pool.submit(call).result()]


@app.task(pool="gpt", attempts_max=1)
async def run_program(ctx: Context) -> str:
    """Call the model from another process."""
    async with ctx.llm.proxy() as proxy:
        command = [sys.executable, "-I", "-S", "-c", PROGRAM, proxy.base_url, proxy.api_key]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        return (await process.communicate())[0].decode().strip()


def events(*deltas: dict[str, Any], finish_reason: str = "stop") -> web.Response:
    """Return a streamed chat reply. An empty `finish_reason` cuts it short."""
    chunks: list[object] = [{"choices": [{"delta": delta}]} for delta in deltas]
    if finish_reason:
        chunks += [{"choices": [{"delta": {}, "finish_reason": finish_reason}]}, {"choices": [], "usage": USAGE}]
    lines = [*map(json.dumps, chunks), *(["[DONE]"] if finish_reason else [])]
    return web.Response(text="".join(f"data: {line}\n\n" for line in lines), content_type="text/event-stream")


def sse(*items: dict[str, Any]) -> bytes:
    """Return events as the body of a stream. They are named after their type, if they have one."""
    names = (f"event: {each['type']}\n" if "type" in each else "" for each in items)
    return "".join(f"{name}data: {json.dumps(each)}\n\n" for name, each in zip(names, items, strict=True)).encode()


def stream_of(*items: dict[str, Any]) -> web.Response:
    """Return a stream of events."""
    return web.Response(body=sse(*items), content_type="text/event-stream")


class HeldStream:
    """A scripted stream that sends a word, and the rest with a high count of hidden reasoning once it is released."""

    TOKENS = 5_030

    def __init__(self, finish_reason: str | None = None) -> None:
        self.release = asyncio.Event()
        self._finish_reason = finish_reason

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        await (response := web.StreamResponse(headers={"Content-Type": "text/event-stream"})).prepare(request)
        await response.write(sse({"choices": [{"delta": {"content": "word"}, "finish_reason": self._finish_reason}]}))
        await self.release.wait()
        usage = {"prompt_tokens": 30, "completion_tokens": 5_000}
        await response.write(sse({"choices": [{"finish_reason": "stop"}]}, {"choices": [], "usage": usage}))
        return response


def failure(status: int, message: str = "no", retry_after: str = "") -> web.Response:
    """Return an error in OpenAI's format."""
    return web.json_response({"error": {"message": message}}, status=status, headers={"Retry-After": retry_after})


class Provider:
    """Sends the responses in `script`, and then answers each prompt in upper case. It refuses the prompt "bad"."""

    def __init__(self) -> None:
        [self._port] = free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}/v1"
        self.script: deque[web.Response | Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]] = deque()
        self.requests: list[dict[str, Any]] = []
        self.connections: set[object] = set()
        self.authorization = ""
        self.is_open = asyncio.Event()
        """Requests wait while this is clear."""
        self.is_open.set()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[Provider]:
        """Listen until the block ends."""
        runner = web.ServerRunner(web.Server(self._respond, handler_cancellation=True))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self._port).start()
        try:
            yield self
        finally:
            await runner.cleanup()

    async def _respond(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests.append(body := await request.json() if "json" in request.content_type else {})
        await request.read()
        self.connections.add(request.transport)
        self.authorization = request.headers.get("Authorization", "")
        await self.is_open.wait()
        if self.script:
            scripted = self.script.popleft()
            return scripted if isinstance(scripted, web.Response) else await scripted(request)
        if request.path == "/v1/completions":
            prompts = [body["prompt"]] if isinstance(body["prompt"], str) else body["prompt"]
            choices = [{"index": index, "text": prompt.upper()} for index, prompt in enumerate(prompts)]
            return failure(400) if "bad" in prompts else web.json_response({"choices": choices[::-1], "usage": USAGE})
        text = body["messages"][-1]["content"].upper()
        if text == "STALL":
            await (response := web.StreamResponse(headers={"Content-Type": "text/event-stream"})).prepare(request)
            await response.write(
                str(events(*({"content": each} for each in STALLED_WORDS), finish_reason="").text).encode()
            )
            await asyncio.Event().wait()
        if body.get("stream"):
            return events(*({"content": letter} for letter in text))
        return web.json_response(
            {"choices": [{"message": {"content": text}, "finish_reason": "stop"}], "usage": USAGE},
            headers={"x-ratelimit-limit-tokens": "1000", "x-ratelimit-remaining-tokens": "250"},
        )
