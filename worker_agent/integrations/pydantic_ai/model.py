"""Give a Pydantic AI agent the model that the cluster's `[llm]` section names."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import lru_cache
from typing import Any

from coordinator.apps.threads.model import PHONE_THREAD
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.extras import requires_extra
from coordinator.common.runtime.variables import setting
from worker_agent.runtime.llm.accounts import ModelName
from worker_agent.runtime.llm.chat.request import NO_THINKING, ChatRequest, Tool
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.library.catalog import Catalog
from worker_agent.runtime.llm.outages import classify
from worker_agent.runtime.llm.turn_model import called_model
from worker_agent.sdk.context import current_context
from worker_agent.sdk.internals import Internals

with requires_extra("llm", "ConfiguredModel"):
    from pydantic_ai import RunContext
    from pydantic_ai.capabilities import AbstractCapability
    from pydantic_ai.messages import (
        ModelMessage,
        ModelResponse,
        ModelResponsePart,
        TextPart,
        ThinkingPart,
        ToolCallPart,
    )
    from pydantic_ai.models import Model, ModelRequestContext, ModelRequestParameters, ModelResolutionContext
    from pydantic_ai.models.fallback import FallbackModel
    from pydantic_ai.models.wrapper import WrapperModel
    from pydantic_ai.settings import ModelSettings

    from worker_agent.integrations.pydantic_ai.fallbacks import CONFIGURED_MODEL_ID, tried_model, with_fallbacks
    from worker_agent.runtime.llm.chat.conversation import Conversation
    from worker_agent.runtime.llm.chat.settings import request_settings
    from worker_agent.runtime.llm.library.failures import translate

_catalog_of = lru_cache(maxsize=1)(Catalog)
"""Returns the models of the process's HTTP client. Their requests are metered like those of an app's own client."""


class ConfiguredModel(AbstractCapability[Any]):
    """Makes an agent use the model of `ctx.llm`, so that the operator chooses it. It works only in a task.

        agent = Agent(name="assistant", capabilities=[ConfiguredModel(), Durability()])

    The requests get the address, the key, the effort, the limit on a reply and the fallbacks of `[llm]`. Prompt caching
    is on, the provider is told to store nothing, and reasoning is sent back only within its turn. The agent's own
    `model_settings` take precedence.
    """

    def get_model(self) -> str:
        """See `AbstractCapability.get_model`."""
        return CONFIGURED_MODEL_ID

    async def resolve_model_id(self, ctx: ModelResolutionContext[Any], *, model_id: str) -> Model | None:
        """See `AbstractCapability.resolve_model_id`."""
        if model_id != CONFIGURED_MODEL_ID:
            return None
        model = await _current_model()
        return _WithFallbacks(model) if Internals(current_context()).resources.settings.llm.fallback else model

    async def before_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        """See `AbstractCapability.before_model_request`."""
        # The reasoning of earlier turns is signed, and would be refused for ever after a change of key.
        messages = list(request_context.messages)
        responses = [(index, each) for index, each in enumerate(messages) if isinstance(each, ModelResponse)]
        own_count = ctx.run_step - 1
        for index, response in responses[: max(0, len(responses) - own_count)]:
            messages[index] = _without_private_parts(response)
        request_context.messages = messages
        return request_context


def _without_private_parts(response: ModelResponse) -> ModelResponse:
    kept: list[ModelResponsePart] = []
    for part in response.parts:
        if isinstance(part, TextPart | ToolCallPart):  # OpenAI refuses an item's id without the reasoning before it.
            kept.append(replace(part, id=None, provider_name=None, provider_details=None))
        elif not isinstance(part, ThinkingPart):
            kept.append(part)
    return replace(response, parts=kept)


async def _current_model() -> Model:
    """Return the model that is being tried, or else `llm.model`. Raises ConfigError or InvalidRequest."""
    endpoint = Internals(current_context()).resources.get(ModelEndpoint)
    catalog = _catalog_of(await endpoint.http())
    full_name = tried_model.get() or endpoint.settings.model
    name = endpoint.accounts.parse(full_name)
    model = await catalog.get(name, endpoint.accounts.get(name.provider))
    return _WithDefaults(model, full_name, name, defaults=endpoint.settings)


class _WithFallbacks(FallbackModel):
    """Sends a request through our fallback loop. Its base class makes the agent leave all preparation to each model."""

    @property
    def model_name(self) -> str:
        return self.models[0].model_name

    @property
    def system(self) -> str:
        return self.models[0].system

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        async def send() -> ModelResponse:
            model = await _current_model()
            prepared = model.prepare_messages(messages, model_request_parameters)
            return await model.request(prepared, model_settings, model_request_parameters)

        return await with_fallbacks(send)

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: Any = None,
    ) -> AsyncGenerator[Any]:
        async def open_stream() -> Any:
            model = await _current_model()
            prepared = model.prepare_messages(messages, model_request_parameters)
            opening = model.request_stream(prepared, model_settings, model_request_parameters, run_context)
            return await stack.enter_async_context(opening)

        async with AsyncExitStack() as stack:
            yield await with_fallbacks(open_stream)


class _WithDefaults(WrapperModel):
    """Adds the settings that `ctx.llm` would send. They differ between a model and its fallbacks."""

    def __init__(self, wrapped: Model, full_name: str, name: ModelName, *, defaults: LlmSettings) -> None:
        super().__init__(wrapped)
        self._full_name = full_name
        self._name = name
        self._defaults = defaults

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        settings = self._completed(model_settings, model_request_parameters)
        with self._explaining(), setting(called_model, self._full_name):
            return await self.wrapped.request(messages, settings, model_request_parameters)

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: Any = None,
    ) -> AsyncGenerator[Any]:
        settings = self._completed(model_settings, model_request_parameters)
        opening = self.wrapped.request_stream(messages, settings, model_request_parameters, run_context)
        with self._explaining():
            async with AsyncExitStack() as stack:
                with setting(called_model, self._full_name):  # Not around the `yield`, where the app's code runs.
                    stream = await stack.enter_async_context(opening)
                yield stream

    @contextmanager
    def _explaining(self) -> Iterator[None]:
        """Raise ModelError for a failure that has no model request attached, such as one to get a cloud's token."""
        try:
            yield
        except Exception as error:
            failure = None if classify(error) else translate(error, self._name.provider.name)
            if failure:
                raise failure from None
            raise

    def _completed(self, own: ModelSettings | None, parameters: ModelRequestParameters) -> ModelSettings:
        thread = current_context().thread
        own_settings: dict[str, Any] = dict(own or {})
        tools = [Tool(each.name, None, {}, None) for each in parameters.function_tools + parameters.output_tools]
        request = ChatRequest(
            messages=[],
            model=self._full_name,
            tools=tools,
            json_format=None,
            reply_tokens_max=own_settings.get("max_tokens"),
            effort=NO_THINKING if own_settings.get("thinking") is False else None,
            settings=own_settings,
            extra_body={},
            is_for_caller=thread is not None and thread.id == PHONE_THREAD,
        )
        return request_settings(
            request,
            name=self._name,
            profile=self.wrapped.profile,
            conversation=Conversation([], has_unsigned_calls=False),
            defaults=self._defaults,
        )
