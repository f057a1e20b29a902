"""Serve the APIs over HTTP, and carry out the script's faults."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace

from aiohttp import web

from coordinator.apps.common.providers import AZURE, OLLAMA, OPENROUTER, VERTEX
from worker_agent.testing.stand_in.answer import Answer, generate
from worker_agent.testing.stand_in.apis import chat, hosts
from worker_agent.testing.stand_in.apis.base import Api, Event, Received
from worker_agent.testing.stand_in.apis.converse import ConverseApi
from worker_agent.testing.stand_in.apis.embeddings import embed
from worker_agent.testing.stand_in.apis.gemini import GeminiApi
from worker_agent.testing.stand_in.apis.messages import MessagesApi
from worker_agent.testing.stand_in.apis.responses import ResponsesApi
from worker_agent.testing.stand_in.cache import CacheUse, PrefixCache
from worker_agent.testing.stand_in.request import Json, ModelRequest, Refusal
from worker_agent.testing.stand_in.script import HttpError, ModelReply

_FAILURE = "The stand-in model was told to fail."
_TOKEN_COUNTS = {"/count_tokens": "input_tokens", "/input_tokens": "input_tokens", ":countTokens": "totalTokens"}
"""The field of the result, by the end of a path that only counts tokens."""

_log = logging.getLogger(__name__)


class Server:
    """Answers HTTP requests on the current event loop. A subclass can replace the steps after the checks."""

    def __init__(
        self,
        next_reply: Callable[[ModelRequest], ModelReply | HttpError],
        *,
        context_tokens: int,
        api_key: str = "",
        word_delay_s: float = 0.0,
    ) -> None:
        self.context_tokens = context_tokens
        self.refusals: list[str] = []
        self.headers = {"Connection": "close"}
        """Sent with every response. Frameworks share one client, whose idle connections outlive a test's event loop."""
        self._next_reply = next_reply
        self._api_key = api_key
        self._word_delay_s = word_delay_s
        self._cache = PrefixCache()
        self._chat = chat.ChatApi()
        responses = ResponsesApi()
        messages = MessagesApi()
        gemini = GeminiApi()
        self._apis: dict[str, Api] = {
            "/chat/completions": self._chat,
            "/embeddings": self._chat,
            "/completions": chat.CompletionsApi(),
            "/responses": responses,
            "/responses/input_tokens": responses,
            "/v1/messages": messages,
            "/v1/messages/count_tokens": messages,
            ":generateContent": gemini,
            ":streamGenerateContent": gemini,
            ":countTokens": gemini,
            "/converse": ConverseApi(),
            "/converse-stream": ConverseApi(),
        }
        self._dialects: dict[str, Api] = {
            AZURE.stand_in_path: hosts.AzureChatApi(),
            OLLAMA.stand_in_path: hosts.OllamaApi(),
            OPENROUTER.stand_in_path: hosts.OpenRouterApi(),
            VERTEX.stand_in_path: hosts.VertexApi(),
        }
        """Under these paths, each replaces its base class."""

    @asynccontextmanager
    async def listening(self, listener: socket.socket) -> AsyncIterator[None]:
        """Accept connections until the block ends."""
        server = web.Server(self._receive, handler_cancellation=True, access_log=None)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        await web.SockSite(runner, listener).start()
        try:
            yield
        finally:
            await runner.cleanup()

    def find_api(self, path: str) -> Api | None:
        """Return the API that serves a path."""
        api = next((api for ending, api in self._apis.items() if path.endswith(ending)), None)
        for start, dialect in self._dialects.items():
            if api and path.startswith(start) and isinstance(dialect, type(api)):
                return dialect
        return api

    async def respond(self, http: web.BaseRequest, content: bytes) -> web.StreamResponse:
        """Check a request, and answer or refuse it."""
        api = self.find_api(http.path)
        if api is None or http.method != "POST":
            unknown = Refusal(f"The stand-in model does not serve {http.method} {http.path}.", status=404)
            return self._refuse(self._chat, unknown)
        try:
            api_key = self.authenticate(http, api)
            with _refusing_malformed():
                body = json.loads(content)
                if http.path.endswith("/embeddings"):
                    return self._json(embed(body))
                request = api.parse(Received(path=http.path, headers=http.headers, body=body, api_key=api_key))
            for ending, field in _TOKEN_COUNTS.items():
                if http.path.endswith(ending):
                    return self._json({field: request.input_tokens})
            if request.input_tokens > self.context_tokens:
                raise api.too_long(request.input_tokens, self.context_tokens)
        except Refusal as refusal:
            return self._refuse(api, refusal)
        try:
            return await self.reply(http, api, request)
        except ConnectionError:  # Nobody is left to answer.
            _disconnect(http)
            return web.Response()
        except Exception as error:
            # A status of 500 would look like an outage, for which a task waits.
            _log.exception("the stand-in model's script failed")
            return self._refuse(api, Refusal(f"The stand-in model's script failed: {error!r}"))

    def authenticate(self, http: web.BaseRequest, api: Api) -> str:
        """Return a request's key. Raises Refusal."""
        api_key = api.find_key(http.headers, http.query)
        if self._api_key and api_key != self._api_key:
            raise api.wrong_key(api_key)
        return api_key

    async def reply(self, http: web.BaseRequest, api: Api, request: ModelRequest) -> web.StreamResponse:
        """Answer a request that has passed the checks."""
        if request.api == "completions" and len(request.parts) > 1:
            return self._complete_batch(api, request)
        reply = self._next_reply(request)
        if isinstance(reply, HttpError):
            if reply.in_stream and request.is_streamed:
                return await self._fail_in_stream(http, api, request, reply)
            return self._fail(api, reply)
        answer = self.generate(api, request, reply)
        if request.is_streamed:
            events = api.stream(request, answer)
            return await self._stream(http, api, events, reply=reply, break_chars=answer.break_chars)

        if reply.hold:
            await reply.hold.stall()
        if reply.fault == "error_event":
            return self._fail(api, HttpError(500))
        if reply.fault in ("early_end", "disconnect"):
            _disconnect(http)
        return self._json(api.render(request, answer))

    def generate(self, api: Api, request: ModelRequest, reply: ModelReply) -> Answer:
        """Return the answer to a request, and update the cache."""
        return generate(request, reply, api.use_cache(self._cache, request))

    async def _receive(self, http: web.BaseRequest) -> web.StreamResponse:
        return await self.respond(http, await http.content.read())

    def _json(self, body: Json, status: int = 200) -> web.Response:
        return web.json_response(body, status=status, headers=self.headers)

    def _fail(self, api: Api, error: HttpError) -> web.Response:
        refusal = Refusal(error.message, status=error.status, code=error.code, retry_after_s=error.retry_after_s)
        response = self._json(api.render_error(refusal), error.status)
        if error.retry_after_s is not None and api.sends_retry_after:
            response.headers["Retry-After"] = f"{error.retry_after_s:g}"
        return response

    async def _fail_in_stream(
        self, http: web.BaseRequest, api: Api, request: ModelRequest, error: HttpError
    ) -> web.StreamResponse:
        message = error.message
        if error.retry_after_s is not None:
            message += f" Please try again in {error.retry_after_s:g}s."
        refusal = Refusal(message, status=error.status, code=error.code, retry_after_s=error.retry_after_s)
        unused_answer = generate(request, ModelReply(), CacheUse())
        response = await self._open_stream(http, api)
        await self._send(response, api.refuse_stream(api.stream(request, unused_answer), refusal))
        return response

    def _refuse(self, api: Api, refusal: Refusal) -> web.Response:
        self.refusals.append(refusal.message)
        return self._json(api.render_error(refusal), status=refusal.status)

    def _complete_batch(self, api: Api, batch: ModelRequest) -> web.Response:
        """Answer each prompt of a batch with its own entry of the script."""
        completions = []
        for part in batch.parts:
            request = replace(batch, parts=[part])
            reply = self._next_reply(request)
            if isinstance(reply, HttpError):
                return self._fail(api, reply)
            completions.append(api.render(request, self.generate(api, request, reply)))
        return self._json(chat.merge(completions))

    async def _stream(
        self, http: web.BaseRequest, api: Api, events: Iterator[Event], *, reply: ModelReply, break_chars: int
    ) -> web.StreamResponse:
        before, after = _divide(list(events), break_chars)
        response = await self._open_stream(http, api)
        await self._send(response, before)
        if reply.hold:
            await reply.hold.stall()
        if reply.fault == "disconnect":
            _disconnect(http)
        elif reply.fault == "error_event":
            await self._send(response, [api.error_event(_FAILURE)])
        elif reply.fault != "early_end":
            await self._send(response, after)
        return response

    async def _open_stream(self, http: web.BaseRequest, api: Api) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": api.stream_type} | self.headers)
        await response.prepare(http)
        return response

    async def _send(self, response: web.StreamResponse, events: list[Event]) -> None:
        for event in events:
            if event.chars and self._word_delay_s:
                await asyncio.sleep(self._word_delay_s)
            await response.write(event.encode())


@contextmanager
def _refusing_malformed() -> Iterator[None]:
    """Refuse JSON of the wrong shape, so that the parsers need not check each lookup."""
    try:
        yield
    except KeyError as error:
        raise Refusal(f"Missing required parameter: {error}.") from None
    except (AttributeError, IndexError, TypeError, ValueError) as error:
        raise Refusal(f"The request is malformed: {error}.") from None


def _divide(events: list[Event], break_chars: int) -> tuple[list[Event], list[Event]]:
    """Return the events that deliver the first characters of an answer, and the rest."""
    sent_chars = 0
    for index, event in enumerate(events):
        if sent_chars >= break_chars or sent_chars + event.chars > break_chars:
            return events[:index], events[index:]
        sent_chars += event.chars
    return events[:-1], events[-1:]


def _disconnect(http: web.BaseRequest) -> None:
    if http.transport:
        http.transport.close()
