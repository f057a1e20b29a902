"""The models of OpenAI, and of all who serve its APIs in a dialect of their own."""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx2
from openai import AsyncOpenAI
from openai.types.chat import ChatCompletionChunk
from pydantic_ai.models import Model
from pydantic_ai.models.ollama import OllamaModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel, OpenAIStreamedResponse
from pydantic_ai.profiles.openai import OpenAIModelProfile
from pydantic_ai.providers.azure import AzureProvider
from pydantic_ai.providers.deepseek import DeepSeekProvider
from pydantic_ai.providers.ollama import OllamaProvider
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.providers.openai_compatible import OpenAICompatibleProvider

from coordinator.apps.common.providers import AZURE, OLLAMA, OPENROUTER
from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.llm.accounts import Account, Api, ModelName
from worker_agent.runtime.llm.library.shortcuts import skip_type_walk
from worker_agent.runtime.llm.reading import CallNumbers


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return a model that sends its requests through `http`. Raises InvalidRequest."""
    client = AsyncOpenAI(
        base_url=account.url, api_key=account.key, http_client=http, timeout=http.timeout, max_retries=0
    )
    if name.api is Api.RESPONSES:
        skip_type_walk(client.responses)
        provider_class = AzureProvider if name.provider is AZURE else OpenAIProvider
        return OpenAIResponsesModel(name.name, provider=provider_class(openai_client=client))

    skip_type_walk(client.chat.completions)
    if name.provider is AZURE:
        return OpenAIChatModel(name.name, provider=AzureProvider(openai_client=client))
    if name.provider is OLLAMA:
        return _OllamaModel(name.name, provider=OllamaProvider(openai_client=client))
    if name.provider is OPENROUTER or account.host == "openrouter.ai":
        return _openrouter_model(name.name, client)
    if account.host == "api.deepseek.com":  # It wants a field for reasoning in every message with tool calls.
        return OpenAIChatModel(name.name, provider=DeepSeekProvider(openai_client=client))

    openai_profile = OpenAIProvider.model_profile(name.name) or {}
    profile = OpenAIModelProfile(
        # OpenAI's reasoning models refuse the old name of the limit, and some other servers ignore the new one.
        openai_chat_supports_max_completion_tokens=bool(openai_profile.get("openai_supports_reasoning")),
        # The chat templates of many open models take one system message.
        openai_chat_supports_multiple_system_messages=False,
    )
    provider = OpenAICompatibleProvider("openai", openai_client=client, profile=profile)
    return _CompatibleModel(name.name, provider=provider)


def _openrouter_model(name: str, client: AsyncOpenAI) -> Model:
    from pydantic_ai.models.openrouter import OpenRouterModel  # It is slow to import.
    from pydantic_ai.providers.openrouter import OpenRouterProvider

    if "/" not in name:
        raise InvalidRequest(f'OpenRouter has no model {name!r:.100}; add its maker, as in "openrouter:openai/NAME"')
    return OpenRouterModel(name, provider=OpenRouterProvider(openai_client=client))


class _RenumberedStream(OpenAIStreamedResponse):
    """Keeps parallel tool calls apart on a server that gives them all the same index, or none."""

    async def validate_chunks(self) -> AsyncIterator[ChatCompletionChunk]:
        numbers = CallNumbers()
        async for chunk in super().validate_chunks():
            delta = chunk.choices[0].delta if chunk.choices else None
            if delta and delta.tool_calls:
                for fragment in delta.tool_calls:
                    has_name = bool(fragment.function and fragment.function.name)
                    fragment.index = numbers.number(fragment.index, fragment.id, has_name=has_name)
            yield chunk


class _CompatibleModel(OpenAIChatModel):
    @property
    def streamed_response_cls(self) -> type[OpenAIStreamedResponse]:
        return _RenumberedStream


class _OllamaModel(_CompatibleModel, OllamaModel):
    pass
