"""Give a Pydantic AI agent the model that the cluster's `[llm]` section names."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from cachetools import LRUCache

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.extras import requires_extra
from coordinator.features.threads.model import PHONE_THREAD
from worker_agent.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import Account, ModelName
from worker_agent.runtime.llm.chat.loading import chat_client
from worker_agent.runtime.llm.chat.request import NO_THINKING, ChatRequest, Tool
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.outages import find_outage
from worker_agent.runtime.resources import Resources
from worker_agent.sdk.context import current_context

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

    from worker_agent.runtime.llm.chat import models
    from worker_agent.runtime.llm.chat.conversation import Conversation

_MODEL_ID = "configured"
_MODELS_MAX = 64


class ConfiguredModel(AbstractCapability[Any]):
    """Makes an agent use the model of `ctx.llm`, so that the operator chooses it. It works only in a task.

        agent = Agent(name="assistant", capabilities=[ConfiguredModel(), Durability()])

    The requests get the address, the key, the effort, the limit on a reply and the fallbacks of `[llm]`. Prompt caching
    is on, the provider is told to store nothing, and reasoning is sent back only within its turn. The agent's own
    `model_settings` take precedence.
    """

    def get_model(self) -> str:
        """See `AbstractCapability.get_model`."""
        return _MODEL_ID

    async def resolve_model_id(self, ctx: ModelResolutionContext[Any], *, model_id: str) -> Model | None:
        """See `AbstractCapability.resolve_model_id`."""
        if model_id != _MODEL_ID:
            return None
        resources = current_context()._resources
        settings = resources.settings.llm
        names = dict.fromkeys([settings.model, *settings.fallback])
        first, *others = [await resources.get(_Models).get(name, resources) for name in names]
        return FallbackModel(first, *others, fallback_on=_is_outage) if others else first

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


def _is_outage(error: Exception) -> bool:
    """Return whether to ask the next model. After a refusal, that would only hide the mistake."""
    return find_outage(error) is not None


class _Models:
    """The models of one process. A new key gets a new one."""

    def __init__(self, settings: SdkSettings) -> None:
        self._models: LRUCache[tuple[str, Account], Model] = LRUCache(_MODELS_MAX)

    async def close(self) -> None:
        """Do nothing. The connections are those of `ModelEndpoint`."""

    async def get(self, full_name: str, resources: Resources) -> Model:
        """Return a model. Raises ConfigError if its provider has no key."""
        endpoint = resources.get(ModelEndpoint)
        name = endpoint.accounts.parse(full_name)
        account = endpoint.accounts.get(name.api.provider)
        if (full_name, account) not in self._models:
            await chat_client(resources, account.provider)  # It imports the provider's client off the event loop.
            model = models.create_model(name, account, await endpoint.http())
            self._models[full_name, account] = _WithDefaults(model, full_name, name, defaults=endpoint.settings)
        return self._models[full_name, account]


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
        async with self.wrapped.request_stream(messages, settings, model_request_parameters, run_context) as stream:
            yield stream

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
        return models.request_settings(
            request,
            name=self._name,
            profile=self.wrapped.profile,
            conversation=Conversation([], has_unsigned_calls=False),
            defaults=self._defaults,
        )
