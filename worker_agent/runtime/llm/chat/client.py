"""Send one request of `ctx.llm.chat` to one model.

The request passes through the same `Exchange` as that of any other client. The exchange reserves and charges the quota,
and notices half an answer. Its errors replace the library's, which repeat a key that the provider has quoted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

import httpx2
from pydantic_ai import direct
from pydantic_ai.exceptions import ContentFilterError
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ThinkingPart,
    ThinkingPartDelta,
)
from pydantic_ai.models import Model, ModelRequestParameters
from pydantic_ai.settings import ModelSettings

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.model.usage import Usage
from worker_agent.common.model_errors import ModelError, ModelRefusal
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import NO_KEY, Account, Api, ModelName
from worker_agent.runtime.llm.chat import conversation, repair
from worker_agent.runtime.llm.chat.private_parts import PrivateParts
from worker_agent.runtime.llm.chat.request import ChatRequest, Listener
from worker_agent.runtime.llm.chat.settings import request_parameters, request_settings
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS
from worker_agent.runtime.llm.endpoint import http_options
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.library import failures
from worker_agent.runtime.llm.library.catalog import Catalog, import_factory
from worker_agent.runtime.llm.library.pdf_names import with_pdf_names
from worker_agent.runtime.llm.messages import Reply
from worker_agent.runtime.llm.metered_http.exchange import Exchange
from worker_agent.runtime.llm.providers import KeyOwner
from worker_agent.runtime.llm.recognition import keys_of, meterable
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.metering.meter import Meter

REPAIRS_MAX = 2
"""How often a model is asked to correct invalid JSON."""
_RESOURCES = {
    Api.RESPONSES: "client.responses",
    Api.CHAT_COMPLETIONS: "client.chat.completions",
    Api.MESSAGES: "client.beta.messages",
    Api.GEMINI: "client.aio.models",
}
"""For each API, the attribute path from a Pydantic AI model to the client object that sends its requests."""


@dataclass
class _Call:
    """The state of one Pydantic AI request, which `ChatClient.ask` shares with the metering HTTP client."""

    meter: Meter
    account: Account
    exchange: Exchange | None = None
    response: httpx2.Response | None = None
    refusal: CoordinatorError | None = None
    """The error with which the meter refused the request. A provider's client would report a failed connection."""


_current_call: ContextVar[_Call] = ContextVar("llm_call")


class _MeteredClient(httpx2.AsyncClient):
    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        call = _current_call.get()
        recognized = meterable(request)
        if recognized is None:  # Such as a provider's request for a token.
            return await super().send(request, **options)
        api, body = recognized
        address = str(request.url.copy_with(query=None))
        try:
            described = describe(api, address, body, PLAIN_TOKENS)
            owner = KeyOwner(keys_of(request))
            # The step records the reply.
            call.exchange = Exchange(call.meter, request, described, owner, is_recorded=False)
            with already_metered():
                response: httpx2.Response = await call.exchange.send(partial(super().send, **options))
        except CoordinatorError as error:
            call.refusal = error
            raise
        call.response = response
        return response


class ChatClient:
    """Sends the `ctx.llm.chat` requests of one process, over one connection pool for all models."""

    def __init__(self, settings: SdkSettings) -> None:
        self._settings: LlmSettings = settings.llm
        self._http = _MeteredClient(**http_options(settings.llm))
        self._catalog = Catalog(self._http)

    async def close(self) -> None:
        """Close the pooled connections."""
        await self._http.aclose()

    def warm_up(self, api: Api) -> None:
        """Make the client of an API import what it would otherwise import during its first request."""
        maker = api.maker
        if maker and api in _RESOURCES:
            account = Account(maker, maker.default_url, NO_KEY)
            model = import_factory(api)(ModelName(maker, api, "any"), account, self._http)
            attrgetter(_RESOURCES[api])(model)

    async def ask(
        self, request: ChatRequest, *, name: ModelName, account: Account, meter: Meter, listener: Listener | None
    ) -> Reply:
        """Return a model's whole reply. With a `listener`, it is streamed. Call it in a step.

        Raises:
            InvalidRequest: The request cannot be expressed in the model's API.
            ModelError: The provider has failed or refused, or the token limit has left nothing usable.
            Throttled: The quota requires a wait. See also `Meter.call`.
        """
        model = await self._catalog.get(name, account)
        if name.api is Api.OTHER and model.provider:
            account = replace(account, key=model.provider.credential_from_env() or account.key)
        private_parts = PrivateParts(account, name)
        converted = conversation.convert(request.messages, name, private_parts)
        parameters = request_parameters(request, name, model.profile)
        settings = request_settings(
            request, name=name, profile=model.profile, conversation=converted, defaults=self._settings
        )

        messages = converted.messages
        usages: list[Usage] = []
        while True:
            call = _Call(meter, account)
            async with _watching(call, name):
                prepared = model.prepare_messages(messages, parameters)
                response = await _send(model, prepared, settings=settings, parameters=parameters, listener=listener)
            usages.append(call.exchange.usage() if call.exchange else _reported_usage(response))
            reply = conversation.to_reply(response, private_parts)
            reply.model = request.model
            _check_complete(reply, settings["max_tokens"], is_shown=listener is not None)
            if request.json_format and not reply.tool_calls:
                reply.text = repair.without_code_fence(reply.text)

            feedback = repair.feedback(request, reply)
            if not feedback:
                break
            is_cut_off = reply.finish_reason in ("length", "content_filter")  # Another try would end there too.
            if is_cut_off or len(usages) > REPAIRS_MAX:
                raise repair.invalid_reply_error(request, reply)
            meter.replay.retract_step()
            messages = [*messages, response, ModelRequest(feedback)]

        if len(usages) > 1:  # They may be bound to the failed tries, which the next request will not have.
            reply.private_parts = ""
        for usage in usages:
            reply.prompt_tokens += int(usage.input_tokens)
            reply.cached_tokens += int(usage.cached_tokens)
            reply.completion_tokens += int(usage.output_tokens)
        return reply


@asynccontextmanager
async def _watching(call: _Call, name: ModelName) -> AsyncIterator[None]:
    """Meter the request that the block makes, and replace the library's exceptions."""
    token = _current_call.set(call)
    try:
        yield
    except Exception as error:
        raise await _explain(error, call, name) from None
    finally:
        _current_call.reset(token)
        await _close_response(call)
    failure = await call.exchange.settlement() if call.exchange else None
    if isinstance(failure, Exception):  # The library overlooks some errors in a stream.
        raise failure


def _reported_usage(response: ModelResponse) -> Usage:
    used = response.usage
    return Usage(used.input_tokens, cached_tokens=used.cache_read_tokens, output_tokens=used.output_tokens)


async def _send(
    model: Model,
    messages: list[ModelMessage],
    *,
    settings: ModelSettings,
    parameters: ModelRequestParameters,
    listener: Listener | None,
) -> ModelResponse:
    messages = with_pdf_names(messages)
    # The meter makes the span, so the library must not make a second one.
    options: dict[str, Any] = {"model_settings": settings, "model_request_parameters": parameters, "instrument": False}
    if listener is None:
        return await direct.model_request(model, messages, **options)
    async with direct.model_request_stream(model, messages, **options) as stream:
        async for event in stream:
            match event:
                case PartDeltaEvent(delta=TextPartDelta(content_delta=text)) if text:
                    await listener.on_text(text)
                case PartStartEvent(part=TextPart(content=text)) if text:
                    await listener.on_text(text)
                case PartDeltaEvent(delta=ThinkingPartDelta(content_delta=str(text))) if text and listener.on_reasoning:
                    await listener.on_reasoning(text)
                case PartStartEvent(part=ThinkingPart(content=text)) if text and listener.on_reasoning:
                    await listener.on_reasoning(text)
        response = stream.get()
    refusal = conversation.refusal_text(response)
    if refusal and not response.text:
        await listener.on_text(refusal)
    return response


async def _close_response(call: _Call) -> None:
    """End a stream that the library has left open, which charges it."""
    if call.response is not None:
        await call.response.aclose()


async def _explain(error: Exception, call: _Call, name: ModelName) -> BaseException:
    """Return what to raise for an exception that has come out of the library."""
    if call.refusal is not None:
        return call.refusal
    if isinstance(error, CoordinatorError | ModelError):  # From the listener, or from a ReportedModel.
        return error
    if call.exchange is None:
        of_provider = failures.translate(error, call.account.host)  # A cloud's token is fetched before the request.
        return of_provider or InvalidRequest(f"cannot send this request to {name.name}: {error}")
    await _close_response(call)
    failure = await call.exchange.settlement()
    if isinstance(failure, ModelError):
        return failures.refine(failure, error)
    if isinstance(failure, Exception):
        return failure
    if isinstance(error, ContentFilterError):
        return ModelRefusal(f"the content filter of {name.name} has refused the request")
    return ModelError.of_provider(
        f"the model endpoint at {call.account.host} sent an invalid response",
        f" ({type(error).__name__}); check that its address serves the API of {name.api.value}",
    )


def _check_complete(reply: Reply, tokens_max: int, *, is_shown: bool) -> None:
    """Raise ModelError unless the handler can act on a reply. Text that was cut off is still of use."""
    if reply.finish_reason == "error":
        raise ModelError(f"{reply.model} ended its reply with an error, such as a malformed tool call")
    if reply.finish_reason == "content_filter":
        # A person can tell a refusal or half a sentence from an answer. Code that reads a verdict cannot.
        is_read_by_person = is_shown and reply.text.strip() and not reply.tool_calls
        if not is_read_by_person:
            raise ModelRefusal(f"{reply.model} has declined to answer, or its content filter has blocked the reply")
    if reply.finish_reason == "length" and not reply.text.strip():
        raise ModelRefusal(
            f"{reply.model} spent its {tokens_max:,} tokens on thinking, and gave no answer; "
            "raise max_tokens or llm.reply_tokens_max, or lower llm.effort"
        )
