"""The stand-in model with raw responses, and an app that calls it."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

from aiohttp import web

from coordinator.common.config.sdk import LlmSettings
from coordinator.local.ports import free_ports
from worker_agent import App, BlockingContext, Context, Step
from worker_agent.runtime.metering.meter import REPORT_INTERVAL_S
from worker_agent.testing import Hold, HttpError, ModelReply, ModelRequest
from worker_agent.testing.stand_in.answer import Answer
from worker_agent.testing.stand_in.apis.base import Api
from worker_agent.testing.stand_in.request import Refusal
from worker_agent.testing.stand_in.server import Server

USAGE = {"prompt_tokens": 30, "completion_tokens": 12}
TOKENS = 42
STALLED_WORDS = ["one ", "two ", "and ", "ten "]
STALLED_TOKENS = 9
"""The estimate of the prompt "stall", and those words."""
MODEL = LlmSettings().model
"""The one that a proxy allows by default."""
HI: Any = {"role": "user", "content": "hi"}
STREAM: dict[str, Any] = {"stream": True, "stream_options": {"include_usage": True}}
"""Chat Completions reports the usage of a stream only on request."""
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


CUT_OFF: dict[str, Any] = {"model": "own", "stream": True, "max_tokens": 16_000, "extra_body": {"mcp_servers": ["a"]}}
"""A stop cuts this call off, because the provider's tools would go on acting."""


@app.task(pool="gpt", attempts_max=1)
async def stall(ctx: Context, then: str = "wait") -> None:
    """Get four words of a stream that never ends. Then wait, fail or crash."""
    call = asyncio.ensure_future(ctx.llm.chat("stall", **CUT_OFF))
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
    ctx.llm.chat("stall", **CUT_OFF)


@app.task(pool="gpt", attempts_max=2)
async def ask_openai(ctx: Context, failures: int = 0) -> str:
    """Call the model with a client of its own, in a step."""
    import openai

    async def call() -> str:
        async with openai.AsyncOpenAI(base_url=os.environ["TEST_MODEL_URL"], api_key="own") as client:
            chunks = await client.chat.completions.create(model="own", messages=[HI], max_tokens=50, **STREAM)
            return "".join(
                [each.choices[0].delta.content or "" async for each in chunks if each.choices and each.choices[0].delta]
            )

    text = await ctx.step(Step("call", inputs=[]), call)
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


class Provider(Server):
    """The stand-in model on the test's own event loop, for tests of what goes over the wire.

    A request that passes its checks gets the next raw response in `script`, or else its prompt in upper case, letter by
    letter. The prompt "stall" never ends, and the completion "bad" is refused. `script` also answers the APIs that the
    stand-in does not have.
    """

    def __init__(self) -> None:
        super().__init__(_shout, context_tokens=10_000_000)
        self.headers = {"x-ratelimit-limit-tokens": "1000", "x-ratelimit-remaining-tokens": "250"}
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
        async with self.listening(socket.create_server(("127.0.0.1", self._port))):
            yield self

    async def respond(self, http: web.BaseRequest, content: bytes) -> web.StreamResponse:
        self.requests.append(json.loads(content) if "json" in http.content_type else {})
        self.connections.add(http.transport)
        self.authorization = http.headers.get("Authorization", "")
        await self.is_open.wait()
        if self.script and (self.find_api(http.path) is None or http.path.endswith("/embeddings")):
            return await self._scripted(http)
        return await super().respond(http, content)

    def authenticate(self, http: web.BaseRequest, api: Api) -> str:
        """Need no key, like a private server."""
        with suppress(Refusal):
            return super().authenticate(http, api)
        return ""

    async def reply(self, http: web.BaseRequest, api: Api, request: ModelRequest) -> web.StreamResponse:
        return await self._scripted(http) if self.script else await super().reply(http, api, request)

    def generate(self, api: Api, request: ModelRequest, reply: ModelReply) -> Answer:
        answer = super().generate(api, request, reply)
        if reply.hold:
            return answer
        return replace(answer, outputs=[replace(output, pieces=tuple(output.text)) for output in answer.outputs])

    async def _scripted(self, http: web.BaseRequest) -> web.StreamResponse:
        scripted = self.script.popleft()
        return scripted if isinstance(scripted, web.Response) else await scripted(http)


def _shout(request: ModelRequest) -> ModelReply | HttpError:
    text = request.parts[-1].text
    if text == "bad" and request.api == "completions":
        return HttpError(400, "no")
    if text == "stall":
        words = "".join(STALLED_WORDS)
        return ModelReply(f"{words}more", hold=Hold(), after=words)
    return ModelReply(text.upper(), input_tokens=USAGE["prompt_tokens"], output_tokens=USAGE["completion_tokens"])
