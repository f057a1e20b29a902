"""The README's turn on plain aiohttp with Pydantic AI. Usage: PORT PROVIDER_URL CERTIFICATE KEY.

It is one process that keeps its histories in memory, checks no token and counts no cost. Like our gateway, it runs on
uvloop and serves HTTPS. Like `ctx.llm`, it calls the model directly: an `Agent` would cost half as much again.
"""

import json
import ssl
import sys
from collections import defaultdict

import uvloop
from aiohttp import web
from aiohttp.typedefs import Handler
from openai import AsyncOpenAI
from pydantic_ai.direct import model_request_stream
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    UserPromptPart,
)
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.settings import ModelSettings

from tools.benchmarks.stream.provider import MODEL, list_models
from tools.benchmarks.stream.tokens import HISTORY_REPLY, REPLY_TOKENS


class Chat:
    """Serves the requests that the benchmark sends to our gateway."""

    def __init__(self, provider_url: str) -> None:
        client = AsyncOpenAI(base_url=provider_url, api_key="unused")  # It allows 1,000 connections.
        self._model = OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=client))
        self._histories: defaultdict[str, list[ModelMessage]] = defaultdict(list)

    async def complete(self, request: web.Request) -> web.StreamResponse:
        """Stream the reply to a thread's new message, and remember both."""
        body = await request.json()
        prompt = ModelRequest([UserPromptPart(body["messages"][-1]["content"])])
        history = self._histories[request.headers["X-Thread-Id"]]
        if body["model"] == "recite":
            history += [prompt, ModelResponse([TextPart(HISTORY_REPLY)])]
            return web.json_response({})

        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        settings = ModelSettings(max_tokens=body.get("max_tokens", REPLY_TOKENS))
        async with model_request_stream(self._model, [*history, prompt], model_settings=settings) as stream:
            async for event in stream:
                match event:
                    case PartStartEvent(part=TextPart(text)) | PartDeltaEvent(delta=TextPartDelta(text)):
                        data = json.dumps({"choices": [{"index": 0, "delta": {"content": text}}]})
                        await response.write(f"data: {data}\n\n".encode())
        history += [prompt, stream.get()]
        await response.write(b"data: [DONE]\n\n")
        return response


@web.middleware
async def ignore_departures(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Log no traceback for each of the readers that give up on an overloaded server."""
    try:
        return await handler(request)
    except ConnectionError:
        return web.Response()


def main(port: str, provider_url: str, certificate: str, key: str) -> None:
    """Serve until the process is killed."""
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate, key)
    application = web.Application(middlewares=[ignore_departures])
    application.router.add_get("/v1/models", list_models)
    application.router.add_post("/v1/chat/completions", Chat(provider_url).complete)
    web.run_app(
        application,
        host="127.0.0.1",
        port=int(port),
        ssl_context=tls,
        access_log=None,
        backlog=4_096,
        loop=uvloop.new_event_loop(),
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
