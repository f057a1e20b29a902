"""A chat endpoint that streams `max_tokens` paced tokens. Usage: --port PORT."""

import json
import sys
from contextlib import suppress

from aiohttp import web

from tools.benchmarks.stream.tokens import paced_tokens

HEAD = {"id": "chatcmpl-1", "object": "chat.completion.chunk", "created": 1, "model": "scripted"}


def chunk(delta: dict[str, str], finish_reason: str | None = None, **fields: object) -> bytes:
    """Encode one event of the reply."""
    choices = [{"index": 0, "delta": delta, "finish_reason": finish_reason}]
    return f"data: {json.dumps({**HEAD, 'choices': choices, **fields})}\n\n".encode()


async def complete(request: web.Request) -> web.StreamResponse:
    """Stream the reply, one token in each event."""
    body = await request.json()
    count = body.get("max_tokens") or body["max_completion_tokens"]
    usage = {"prompt_tokens": 10, "completion_tokens": count, "total_tokens": 10 + count}
    template = chunk({"content": "%s"})  # Encoded once, because the provider takes its CPU time from the cluster.
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    with suppress(ConnectionError):
        await response.prepare(request)
        async for token in paced_tokens(count):
            await response.write(template % token.encode())
        await response.write(chunk({}, "stop", usage=usage) + b"data: [DONE]\n\n")
    return response


async def list_models(request: web.Request) -> web.Response:
    """Answer the probe for readiness."""
    return web.json_response({"data": []})


if __name__ == "__main__":
    application = web.Application()
    application.add_routes([web.get("/v1/models", list_models), web.post("/v1/chat/completions", complete)])
    web.run_app(application, host="127.0.0.1", port=int(sys.argv[2]), access_log=None, backlog=1_024)
