"""A model that answers "say N after S" with N tokens, the first after S seconds. Usage: --port PORT [HOST].

Unlike those of `stream`, its tokens are all alike, so that a client can check a reply by counting one character.
"""

import asyncio
import json
import re
import sys
import time
from contextlib import suppress

import uvloop
from aiohttp import web

from tools.benchmarks.overload.turn import MARK
from tools.benchmarks.stream.provider import HEAD, MODEL, encode_event, http_chunk, list_models
from tools.benchmarks.stream.tokens import TOKEN_INTERVAL_S

TOKEN = f"ab{MARK} "
TOKEN_CHUNK = http_chunk(encode_event({"content": TOKEN}))
PROMPT_TOKENS = 20


async def complete(request: web.Request) -> web.StreamResponse:
    """Answer the last message."""
    body = await request.text()
    count_text, think_text = re.findall(r"say (\d+) after ([\d.]+)", body)[-1]
    count = int(count_text)
    usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": count, "total_tokens": PROMPT_TOKENS + count}
    await asyncio.sleep(float(think_text))
    if not json.loads(body).get("stream"):
        choice = {"index": 0, "message": {"role": "assistant", "content": TOKEN * count}, "finish_reason": "stop"}
        reply = {**HEAD, "object": "chat.completion", "model": MODEL, "choices": [choice], "usage": usage}
        return web.json_response(reply)

    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with suppress(ConnectionError):
        await response.prepare(request)
        begun_s = time.monotonic()
        await response.write(encode_event({"role": "assistant", "content": TOKEN}))
        transport = request.transport
        for index in range(1, count):
            await asyncio.sleep(begun_s + index * TOKEN_INTERVAL_S - time.monotonic())
            if transport is None or transport.is_closing():
                return response
            transport.write(TOKEN_CHUNK)
        await response.write_eof(encode_event({}, "stop", usage=usage) + b"data: [DONE]\n\n")
    return response


if __name__ == "__main__":
    application = web.Application()
    application.add_routes([web.get("/v1/models", list_models), web.post("/v1/chat/completions", complete)])
    web.run_app(
        application,
        host=sys.argv[3] if sys.argv[3:] else "127.0.0.1",
        port=int(sys.argv[2]),
        access_log=None,
        backlog=4_096,
        loop=uvloop.new_event_loop(),
    )
