"""Send requests to the model endpoint. All tasks of a handler process share its connections and batches."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from worker_agent.runtime.batching import TaskBatcher
from worker_agent.runtime.llm.errors import ModelError, ModelOutage, event_error, is_sent, status_error, transport_error
from worker_agent.runtime.llm.health import OpenRequest, watch_request
from worker_agent.runtime.llm.providers import KeyOwner, Providers, record_rate_limit
from worker_agent.runtime.llm.reading import MALFORMED, PartialReply
from worker_agent.runtime.llm.recognition import environment_keys, keys_of
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.metrics import record
from worker_agent.runtime.resources import SdkSettings

if TYPE_CHECKING:
    from openai import AsyncOpenAI

OPENAI_URL = "https://api.openai.com/v1"
NO_KEY = "no-key"
"""The library requires a key even if the server does not."""
CONNECT_TIMEOUT_S = 10.0
BATCH_WAIT_S = 0.01


@dataclass
class EndpointCall:
    """One request of `ctx.llm`."""

    api: str
    """Its path, such as "chat/completions"."""
    body: dict[str, Any]
    reading: PartialReply
    emit: Callable[[str], Awaitable[None]] | None = None
    """Receives each piece of text. None if the reply is not streamed."""
    emit_reasoning: Callable[[str], Awaitable[None]] | None = None


class ModelEndpoint:
    """The configured endpoint. Call `prepare` before each request."""

    def __init__(self, settings: SdkSettings) -> None:
        self.settings = settings.llm
        self.url = self.settings.base_url or os.environ.get("OPENAI_BASE_URL") or OPENAI_URL
        self._host = urlsplit(self.url).hostname or ""
        self._client: AsyncOpenAI | None = None
        self._creating = asyncio.Lock()
        self._batchers: WeakValueDictionary[str, TaskBatcher] = WeakValueDictionary()
        self._batch_size = self.settings.batch_size
        self.providers = Providers()
        self._http: Any = None

    @property
    def chat_limit_name(self) -> str:
        """The parameter that limits a chat reply. OpenAI's models refuse the old name; some servers ignore the new."""
        return "max_completion_tokens" if self._host.endswith((".openai.com", ".azure.com")) else "max_tokens"

    @property
    def account(self) -> KeyOwner:
        """The account of the prepared client."""
        assert self._client is not None
        return KeyOwner(frozenset([self._client.api_key]))

    def account_of(self, request: Any) -> KeyOwner:
        """Return the account of any client's HTTP request. It is shared if the worker was given its keys."""
        keys = keys_of(request) or frozenset([NO_KEY])
        if (unknown := keys - environment_keys()) and str(request.url).startswith(f"{self.url.rstrip('/')}/"):
            with suppress(ConfigError):
                unknown -= {self._read_key()}
        return KeyOwner(keys, is_shared=not unknown)

    async def prepare(self) -> None:
        """Load the client and the current key. Raises ConfigError."""
        async with self._creating:
            # The import takes a second, which would stall every other task.
            self._client = self._client or await asyncio.to_thread(self._create_client)
        assert self._client is not None
        self._client.api_key = self._read_key()

    async def close(self) -> None:
        """Close the pooled connections."""
        if self._client is not None:
            await self._client.close()

    async def send(self, call: EndpointCall) -> None:
        """Send a request of the Chat Completions or Responses API, and read the reply."""
        # `post` with plain JSON passes on any server's own parameters, and skips the library's costly type conversions.
        with watch_request(self._host) as request, self._request([call]) as client:
            if call.emit:
                await _stream(client, call, call.emit, request)
            else:
                call.reading.read(await client.post(f"/{call.api}", body=call.body, cast_to=object))
            if call.reading.error:
                raise event_error(self._host, call.reading.error, self.account.keys)

    def raw_request(self, api: str, content: bytes) -> tuple[Any, Callable[[], Awaitable[Any]]]:
        """Return an HTTP request with a JSON body and the key, and a function that sends it."""
        assert self._client is not None
        headers = {"Authorization": f"Bearer {self._client.api_key}", "Content-Type": "application/json"}
        url = f"{self.url.rstrip('/')}/{api}"
        request = self._http.build_request("POST", url, content=content, headers=headers, timeout=self._client.timeout)
        return request, partial(self._http.send, request, stream=True)

    async def complete(self, call: EndpointCall) -> None:
        """Send a completion request along with others that have the same parameters, and fill in `call.reply`."""
        key = json.dumps([self._batch_size, call.body | {"prompt": ""}], sort_keys=True)
        batcher = self._batchers.setdefault(key, TaskBatcher(self._complete_batch, self._batch_size, BATCH_WAIT_S))
        await batcher.run({"calls": call})

    async def _complete_batch(self, calls: list[EndpointCall]) -> list[BaseException | None]:
        """Return each call's error or None. One bad prompt must not fail the tasks of other users."""
        if len(calls) > 1:
            try:
                await self._send_prompts(calls)
                return [None] * len(calls)
            except ModelOutage as error:  # Smaller batches would not get past it.
                return [error] * len(calls)
            except ModelError:
                pass
        errors = await asyncio.gather(*(self._send_prompts([call]) for call in calls), return_exceptions=True)
        if len(calls) > 1 and not any(errors):  # The endpoint does not take this many prompts.
            self._batch_size = max(1, self._batch_size // 2)
        return errors

    async def _send_prompts(self, calls: list[EndpointCall]) -> None:
        prompts = [call.body["prompt"] for call in calls]
        body = calls[0].body | {"prompt": prompts if len(calls) > 1 else prompts[0]}
        with watch_request(self._host), self._request(calls) as client:
            response: Any = await client.post("/completions", body=body, cast_to=object)
            choices = sorted(response["choices"], key=lambda choice: choice.get("index", 0))
            for call, choice in zip(calls, choices, strict=True):
                # The usage of a batch is not itemized, and llama.cpp reports only that of the first prompt.
                call.reading.read((response if len(calls) == 1 else {}) | {"choices": [choice]})

    @contextmanager
    def _request(self, calls: list[EndpointCall]) -> Iterator[AsyncOpenAI]:
        """Translate the errors of one HTTP request. Their causes are dropped, because they may quote the key."""
        import openai

        assert self._client is not None
        account, readings = self.account, [call.reading for call in calls]
        record("gpt_requests_per_min")
        for reading in readings:
            reading.is_billable = True
        try:
            with already_metered():
                yield self._client
        except openai.APIError as error:
            failure = event_error(self._host, error.body, account.keys)
            if isinstance(error, openai.APIStatusError):
                response = error.response
                failure = status_error(self._host, response.status_code, response.headers, response.text, account.keys)
            elif isinstance(error, openai.APIConnectionError):
                failure = transport_error(self._host, error)
            is_late = isinstance(error, openai.APITimeoutError) and is_sent(error)
            for reading in readings:
                reading.is_billable = is_late or bool(reading.pieces or reading.counted)
            raise failure from None
        except MALFORMED as error:
            raise ModelError(
                f"the model endpoint at {self._host} sent an invalid response ({type(error).__name__}); "
                "check that llm.base_url is an OpenAI-compatible API"
            ) from None

    def _create_client(self) -> AsyncOpenAI:
        with requires_extra("llm", "ctx.llm"):
            import openai
        timeout = openai.Timeout(self.settings.timeout_s, connect=CONNECT_TIMEOUT_S)
        http = self._http = openai.DefaultAsyncHttpxClient(event_hooks={"response": [_record_rate_limit]})
        # The task retries instead of the library, so that it holds no slot while it waits.
        return openai.AsyncOpenAI(base_url=self.url, api_key=NO_KEY, timeout=timeout, max_retries=0, http_client=http)

    def _read_key(self) -> str:
        key = self.settings.api_key or os.environ.get("OPENAI_API_KEY", "")
        if path := self.settings.api_key_file:
            try:
                key = Path(path).read_text("utf-8-sig", errors="replace")
            except OSError as error:
                raise ConfigError([f"cannot read llm.api_key_file {path}: {error.strerror}"]) from None
        if not (key := key.strip()) and self.url == OPENAI_URL:
            raise ConfigError(["ctx.llm has no key; set OPENAI_API_KEY, llm.api_key_file, or llm.base_url"])
        if not re.fullmatch("[!-~]*", key):
            raise ConfigError(["the model API key has spaces or non-ASCII characters; supply the key alone"])
        return key or NO_KEY


async def _record_rate_limit(response: Any) -> None:
    if "x-stainless-lang" in response.request.headers:  # `Exchange` records those of raw requests.
        record_rate_limit(response.headers)


async def _stream(
    client: AsyncOpenAI, call: EndpointCall, emit: Callable[[str], Awaitable[None]], request: OpenRequest
) -> None:
    from openai import AsyncStream

    options = {} if call.api == "responses" else {"stream_options": {"include_usage": True}}
    reading, body = call.reading, {"stream": True} | options | call.body
    events: Any = await client.post(
        f"/{call.api}", body=body, cast_to=object, stream=True, stream_cls=AsyncStream[object]
    )
    async with events:
        async for event in events:
            pieces, reasoning_chars = reading.pieces, len(reading.reply.reasoning)
            text = reading.read_event(event)
            if call.emit_reasoning and (reasoning := reading.reply.reasoning[reasoning_chars:]):
                await call.emit_reasoning(reasoning)
            if text:
                await emit(text)
            if reading.pieces > pieces:  # An empty delta only keeps the connection open.
                request.on_reply()
    if not reading.reply.finish_reason and not reading.error:
        raise ModelError(f"the model's stream ended early, after {len(reading.reply.text)} characters")
