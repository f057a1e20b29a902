"""A chat endpoint that streams `max_tokens` paced tokens, one in each event. Usage: --port PORT.

It takes its CPU time from the system under test, and 100 users ask it for 4,000 tokens a second. A token therefore
costs little more than a write of prepared bytes. The replies share a timer for each 4 ms. With one for each token
interval, a server would be woken far less often than by a real provider.
"""

import asyncio
import json
import math
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
import uvloop
from aiohttp import web

from tools.benchmarks.stream.tokens import REPLY_TOKENS, TOKEN_INTERVAL_S, first_token, later_token

HEAD = {"id": "chatcmpl-1", "object": "chat.completion.chunk", "created": 1}
TOKEN_BYTES = 4
TICKS_PER_TOKEN = 5
TICK_S = TOKEN_INTERVAL_S / TICKS_PER_TOKEN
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


@dataclass(slots=True)
class Stream:
    """A reply whose first token has been sent."""

    transport: asyncio.Transport
    count: int
    sent: int = 1
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class Pacer:
    """Writes each token at the first tick after it is due. A late one does not postpone the others."""

    def __init__(self) -> None:
        self._streams_by_tick: dict[int, list[Stream]] = {}

    async def finish(self, stream: Stream, begun_s: float) -> None:
        """Send the tokens after the first, which was due at `begun_s`."""
        if stream.sent < stream.count:
            self._schedule([stream], math.ceil(begun_s / TICK_S) + TICKS_PER_TOKEN)
            await stream.finished.wait()

    def _schedule(self, streams: list[Stream], tick: int) -> None:
        if tick not in self._streams_by_tick:
            asyncio.get_running_loop().call_later(tick * TICK_S - time.monotonic(), self._on_tick, tick)
        self._streams_by_tick.setdefault(tick, []).extend(streams)

    def _on_tick(self, tick: int) -> None:
        # Tokens that have become due meanwhile share the write, so that catching up is cheap.
        late_s = max(0, time.monotonic() - tick * TICK_S)
        due = 1 + int(late_s / TOKEN_INTERVAL_S)
        unfinished = []
        for stream in self._streams_by_tick.pop(tick):
            if stream.transport.is_closing():
                stream.finished.set()
                continue
            end = min(stream.sent + due, stream.count)
            stream.transport.write(b"".join(CHUNKS[stream.sent : end]))
            stream.sent = end
            if end == stream.count:
                stream.finished.set()
            else:
                unfinished.append(stream)
        if unfinished:
            self._schedule(unfinished, tick + due * TICKS_PER_TOKEN)


PACER = Pacer()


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
            await PACER.finish(Stream(request.transport, count), begun_s)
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
