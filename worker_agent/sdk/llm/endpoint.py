"""Send requests to the model endpoint. All tasks of a handler process share its connections and batches."""

from __future__ import annotations

import asyncio
import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from coordinator.features.quotas.usage import NAME_CHARS_MAX, Usage
from worker_agent.sdk.batching import Batcher
from worker_agent.sdk.errors import PermanentError, Throttled
from worker_agent.sdk.llm.errors import ModelError, error_for_status, requested_delay_s
from worker_agent.sdk.llm.health import OpenRequest, watch_request
from worker_agent.sdk.llm.messages import TOKEN_BYTES_TYPICAL, Reply, estimate_tokens
from worker_agent.sdk.llm.pauses import ModelPauses
from worker_agent.sdk.metering.call import ModelRequest, ModelResponse
from worker_agent.sdk.metrics import record
from worker_agent.sdk.resources import SdkSettings

if TYPE_CHECKING:
    from openai import AsyncOpenAI

OPENAI_URL = "https://api.openai.com/v1"
NO_KEY = "no-key"
"""The library requires a key even if the server does not."""
CONNECT_TIMEOUT_S = 10.0
BATCH_WAIT_S = 0.01
DETAIL_CHARS_MAX = 600
TOKENS_MAX = 1_000_000_000
"""A higher count is a fault of the provider."""


@dataclass
class Call:
    """One request and as much of its reply as has arrived, so that an interrupted call can be charged."""

    body: dict[str, Any]
    emit: Callable[[str], Awaitable[None]] | None = None
    """Receives each piece of text. None if the reply is not streamed."""
    reply: Reply = field(default_factory=Reply)
    is_billable: bool = False
    """Whether the provider may have worked on it."""
    answered_at_s: float | None = None
    """The `perf_counter` time at which a streamed answer began."""
    counted: Usage | None = None
    """The provider's latest token counts."""
    pieces: int = 0
    """How many pieces of text, reasoning or tool calls a stream has sent. Each is at least one token."""
    reasoning_bytes: int = 0
    labels: dict[str, str] = field(default_factory=dict)
    """The id, model and service tier that the provider has named."""

    @property
    def prompt(self) -> list[Any]:
        """The parts of the request that the model reads."""
        return [self.body.get(name) for name in ("messages", "prompt", "tools", "response_format")]

    @cached_property
    def _prompt_tokens(self) -> int:
        return estimate_tokens(self.prompt, TOKEN_BYTES_TYPICAL)

    def request(self, url: str) -> ModelRequest:
        """Describe the request for the meter."""
        parameters, is_chat = dict(self.body), "messages" in self.body
        return ModelRequest(
            "chat" if is_chat else "text_completion",
            url,
            parameters.pop("model"),
            parameters.pop("messages") if is_chat else [{"role": "user", "content": parameters.pop("prompt")}],
            parameters,
            self._prompt_tokens,
            estimate_tokens(self.prompt),
            sum(parameters.get(name, 0) for name in ("max_tokens", "max_completion_tokens")),
        )

    def response(self) -> ModelResponse:
        """Describe what has arrived for the meter."""
        return ModelResponse(self.usage(), self.reply.message, str(self.reply.finish_reason), **self.labels)

    def usage(self) -> Usage:
        """Return the tokens used so far. What the provider has not counted is estimated."""
        if not self.is_billable:
            return Usage()
        reply, counted = self.reply, self.counted or Usage(self._prompt_tokens)
        if self.counted and (reply.finish_reason or not self.emit):
            return counted
        output = estimate_tokens([reply.text, reply.tool_calls], TOKEN_BYTES_TYPICAL)
        output = max(output + self.reasoning_bytes // TOKEN_BYTES_TYPICAL, self.pieces)
        return replace(counted, output_tokens=max(output, counted.output_tokens), is_estimate=True)

    def read_usage(self, response: dict[str, Any]) -> None:
        """Take the provider's token counts and labels from a response, if they are valid."""
        for name in ("id", "model", "service_tier"):
            if isinstance(value := response.get(name), str) and value:
                self.labels[name] = value[:NAME_CHARS_MAX]
        match usage := response.get("usage"):
            case {"prompt_tokens": int(prompt), "completion_tokens": int(output), **others}:
                if 0 < prompt < TOKENS_MAX and 0 <= output < TOKENS_MAX:
                    # Some providers count hidden reasoning only in the total.
                    if isinstance(total := others.get("total_tokens"), int) and total < TOKENS_MAX:
                        output = max(output, total - prompt)
                    self.counted = Usage(prompt, min(prompt, _cached_tokens(usage)), output)


def _cached_tokens(usage: object) -> int:
    match usage:
        case {"prompt_tokens_details": {"cached_tokens": int(count)}} | {"prompt_cache_hit_tokens": int(count)}:
            return max(0, count)
    return 0


class Endpoint:
    """The configured endpoint. Call `prepare` before each request."""

    def __init__(self, settings: SdkSettings) -> None:
        self.settings = settings.llm
        self.url = self.settings.base_url or os.environ.get("OPENAI_BASE_URL") or OPENAI_URL
        self._host = urlsplit(self.url).hostname or ""
        self._client: AsyncOpenAI | None = None
        self._creating = asyncio.Lock()
        self._batchers: WeakValueDictionary[str, Batcher] = WeakValueDictionary()
        self._batch_size = self.settings.batch_size
        self._pauses = ModelPauses()

    @property
    def chat_limit_name(self) -> str:
        """The parameter that limits a chat reply. OpenAI's models refuse the old name; some servers ignore the new."""
        return "max_completion_tokens" if self._host.endswith((".openai.com", ".azure.com")) else "max_tokens"

    async def prepare(self, model: str) -> None:
        """Load the client and the current key. Raises ConfigError, or Throttled while the model is paused."""
        if left_s := self._pauses.left_s(model, time.monotonic()):
            reason = f"the model endpoint at {self._host} returned HTTP 429 for {model} a moment ago"
            raise Throttled(left_s, reason, pool=True)
        async with self._creating:
            # The import takes a second, which would stall every other task.
            self._client = self._client or await asyncio.to_thread(self._create_client)
        assert self._client is not None
        self._client.api_key = self._read_key()

    async def close(self) -> None:
        """Close the pooled connections."""
        if self._client is not None:
            await self._client.close()

    async def chat(self, call: Call) -> None:
        """Send a chat request and fill in `call.reply`."""
        # `post` with plain JSON passes on any server's own parameters, and skips the library's costly type conversions.
        with watch_request(self._host) as request, self._request([call]) as client:
            if call.emit:
                return await _stream_chat(client, call, call.emit, request)
            response: Any = await client.post("/chat/completions", body=call.body, cast_to=object)
            call.read_usage(response)
            choice = response["choices"][0]
            message = choice["message"]
            call.reply = Reply(_text(message), choice.get("finish_reason") or "", message.get("tool_calls") or [])

    async def complete(self, call: Call) -> None:
        """Send a completion request along with others that have the same parameters, and fill in `call.reply`."""
        key = json.dumps([self._batch_size, call.body | {"prompt": ""}], sort_keys=True)
        batcher = self._batchers.setdefault(key, Batcher(self._complete_batch, self._batch_size, BATCH_WAIT_S))
        await batcher.run({"calls": call})

    async def _complete_batch(self, calls: list[Call]) -> list[BaseException | None]:
        """Return each call's error or None. One bad prompt must not fail the tasks of other users."""
        if len(calls) > 1:
            try:
                await self._send_prompts(calls)
                return [None] * len(calls)
            except (PermanentError, ModelError):
                pass
            except Exception as error:  # An outage, which smaller batches would not get past.
                return [error] * len(calls)
        errors = await asyncio.gather(*(self._send_prompts([call]) for call in calls), return_exceptions=True)
        if len(calls) > 1 and not any(errors):  # The endpoint does not take this many prompts.
            self._batch_size = max(1, self._batch_size // 2)
        return errors

    async def _send_prompts(self, calls: list[Call]) -> None:
        prompts = [call.body["prompt"] for call in calls]
        body = calls[0].body | {"prompt": prompts if len(calls) > 1 else prompts[0]}
        with watch_request(self._host), self._request(calls) as client:
            response: Any = await client.post("/completions", body=body, cast_to=object)
            choices = sorted(response["choices"], key=lambda choice: choice.get("index", 0))
            for call, choice in zip(calls, choices, strict=True):
                call.reply = Reply(choice["text"], choice.get("finish_reason") or "")
            # The usage of a batch is not itemized, and llama.cpp reports only that of the first prompt.
            if len(calls) == 1:
                calls[0].read_usage(response)

    @contextmanager
    def _request(self, calls: list[Call]) -> Iterator[AsyncOpenAI]:
        """Translate the errors of one HTTP request. Their causes are dropped, because they may quote the key."""
        import openai

        assert self._client is not None
        key, model = self._client.api_key, str(calls[0].body["model"])
        record("gpt_requests_per_min")
        for call in calls:
            call.is_billable = True
        try:
            yield self._client
        except openai.APIError as error:
            is_late = type(error.__cause__).__name__ == "ReadTimeout"
            for call in calls:
                call.is_billable = is_late or bool(call.pieces or call.counted)
            detail = " ".join(str(error.body or error).replace(key, "[key]").split())[:DETAIL_CHARS_MAX]
            if not isinstance(error, openai.APIStatusError):
                raise ModelError(f"the request to the model endpoint at {self._host} failed: {detail}") from None
            now_s = time.monotonic()
            backoff_s = self._pauses.backoff_s(model, now_s) if error.status_code == 429 else 0
            delay_s = requested_delay_s(error.response.headers, time.time())
            failure = error_for_status(self._host, error.status_code, detail, delay_s, backoff_s)
            if isinstance(failure, Throttled):
                self._pauses.extend(model, now_s, failure.delay_s)
            raise failure from None
        except (LookupError, TypeError, AttributeError, ValueError) as error:
            raise ModelError(
                f"the model endpoint at {self._host} sent an invalid response ({type(error).__name__}); "
                "check that llm.base_url is an OpenAI-compatible API"
            ) from None
        self._pauses.on_success(model)

    def _create_client(self) -> AsyncOpenAI:
        with requires_extra("llm", "ctx.llm"):
            import openai
        timeout = openai.Timeout(self.settings.timeout_s, connect=CONNECT_TIMEOUT_S)
        http = openai.DefaultAsyncHttpxClient(event_hooks={"response": [_record_rate_limit]})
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
    """Record the most used of the rate limits that an HTTP response reports."""
    shares = []
    for kind in ("requests", "tokens"):
        with suppress(KeyError, ValueError, ZeroDivisionError):
            remaining, limit = (
                float(response.headers[f"x-ratelimit-{part}-{kind}"]) for part in ("remaining", "limit")
            )
            shares.append(1 - remaining / limit)
    if shares:
        record("gpt_rate_limit_percent", 100 * max(shares))


def _text(message: dict[str, Any]) -> str:
    return message.get("content") or message.get("refusal") or ""


async def _stream_chat(
    client: AsyncOpenAI, call: Call, emit: Callable[[str], Awaitable[None]], request: OpenRequest
) -> None:
    from openai import AsyncStream

    reply, body = call.reply, {"stream": True, "stream_options": {"include_usage": True}} | call.body
    chunks: Any = await client.post(
        "/chat/completions", body=body, cast_to=object, stream=True, stream_cls=AsyncStream[object]
    )
    async with chunks:
        async for chunk in chunks:
            pieces = call.pieces
            call.read_usage(chunk)
            for choice in chunk.get("choices") or []:
                reply.finish_reason = choice.get("finish_reason") or reply.finish_reason
                delta = choice.get("delta") or {}
                for fragment in delta.get("tool_calls") or []:
                    _add_tool_call_fragment(reply.tool_calls, fragment)
                reasoning = delta.get("reasoning_content") or delta.get("reasoning") or ""
                call.reasoning_bytes += len(str(reasoning).encode(errors="replace"))
                call.pieces += bool((text := _text(delta)) or reasoning or delta.get("tool_calls"))
                if text or reply.tool_calls:
                    call.answered_at_s = call.answered_at_s or time.perf_counter()
                if text:
                    reply.text += text
                    await emit(text)
            if call.pieces > pieces:  # An empty delta only keeps the connection open.
                request.on_reply()
    if not reply.finish_reason:
        raise ModelError(f"the model's stream ended early, after {len(reply.text)} characters")


def _add_tool_call_fragment(tool_calls: list[dict[str, Any]], fragment: dict[str, Any]) -> None:
    index = fragment.pop("index", len(tool_calls))
    if index == len(tool_calls):
        tool_calls.append(fragment | {"function": {"name": "", "arguments": ""}})
    for name in ("name", "arguments"):
        tool_calls[index]["function"][name] += (fragment.get("function") or {}).get(name) or ""
