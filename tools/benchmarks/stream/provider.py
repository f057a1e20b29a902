"""A chat endpoint that streams `max_tokens` paced tokens, one in each event. Usage: --port PORT.

It takes its CPU time from the system under test, and 500 users ask it for 20,000 tokens a second. A token therefore
costs only a timer and a write of prepared bytes. Each reply has its own timer: with a common tick, a server would be
woken far less often than by a real provider.
"""

import asyncio
import json
import sys
import time
from contextlib import suppress

import msgspec
import uvloop
from aiohttp import web

from tools.benchmarks.stream.tokens import REPLY_TOKENS, TOKEN_INTERVAL_S, first_token, later_token

HEAD = {"id": "chatcmpl-1", "object": "chat.completion.chunk", "created": 1}
TOKEN_BYTES = 4
MODEL = "gpt-6.1-terra"
"""A model with a price, so that pricing is part of the cost."""


class ChatRequest(msgspec.Struct):
    """The fields that matter here. The history is skipped."""

    max_tokens: int | None = None
    max_completion_tokens: int | None = None


def encode_event(delta: dict[str, str], finish_reason: str | None = None, **fields: object) -> bytes:
    """Encode one event of the reply."""
    choices = [{"index": 0, "delta": delta, "finish_reason": finish_reason}]
    return f"data: {json.dumps({**HEAD, 'model': MODEL, 'choices': choices, **fields})}\n\n".encode()


def http_chunk(data: bytes) -> bytes:
    """Frame data for HTTP's chunked encoding."""
    return b"%x\r\n%s\r\n" % (len(data), data)


CHUNKS = [http_chunk(encode_event({"content": later_token(index)})) for index in range(REPLY_TOKENS)]


async def send_later_tokens(transport: asyncio.Transport, *, begun_s: float, count: int) -> None:
    """Write each token after the first when it is due. A late one does not postpone the others."""
    loop = asyncio.get_running_loop()
    finished = asyncio.Event()

    def schedule(index: int) -> None:
        if index >= count:
            finished.set()
        else:
            loop.call_later(begun_s + index * TOKEN_INTERVAL_S - time.monotonic(), send, index)

    def send(index: int) -> None:
        if transport.is_closing():
            finished.set()
        else:
            transport.write(CHUNKS[index])
            schedule(index + 1)

    schedule(1)
    await finished.wait()


async def complete(request: web.Request) -> web.StreamResponse:
    """Stream the reply."""
    body = await request.read()
    chat = msgspec.json.decode(body, type=ChatRequest)
    count = min(REPLY_TOKENS, chat.max_tokens or chat.max_completion_tokens or REPLY_TOKENS)
    prompt_tokens = len(body) // TOKEN_BYTES
    usage = {"prompt_tokens": prompt_tokens, "completion_tokens": count, "total_tokens": prompt_tokens + count}
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with suppress(ConnectionError):
        await response.prepare(request)
        begun_s = time.monotonic()
        await response.write(encode_event({"role": "assistant", "content": first_token(begun_s)}))
        if request.transport is not None:
            await send_later_tokens(request.transport, begun_s=begun_s, count=count)
        await response.write_eof(encode_event({}, "stop", usage=usage) + b"data: [DONE]\n\n")
    return response


async def list_models(request: web.Request) -> web.Response:
    """Answer the probe for readiness."""
    return web.json_response({"data": []})


if __name__ == "__main__":
    application = web.Application()
    application.add_routes([web.get("/v1/models", list_models), web.post("/v1/chat/completions", complete)])
    web.run_app(
        application,
        host="127.0.0.1",
        port=int(sys.argv[2]),
        access_log=None,
        backlog=4_096,
        loop=uvloop.new_event_loop(),
    )
