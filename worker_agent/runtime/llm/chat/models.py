"""Build Pydantic AI's model for an API, and the settings of one request to it.

Each provider's client is imported where it is used, because an app rarely needs more than one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import httpx2
from pydantic_ai.models import Model, ModelRequestParameters
from pydantic_ai.output import OutputObjectDefinition
from pydantic_ai.profiles import ModelProfile
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import ToolDefinition

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.llm.accounts import Account, Api, ModelName
from worker_agent.runtime.llm.chat.conversation import Conversation
from worker_agent.runtime.llm.chat.request import NO_THINKING, PROVIDERS_EFFORT, ChatRequest
from worker_agent.runtime.llm.chat.shortcuts import cache_tool_schemas, skip_type_walk
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS, THINKING_TOKENS

if TYPE_CHECKING:
    from openai import AsyncOpenAI

_SAMPLING = frozenset({"temperature", "top_p"})
"""OpenAI's models accept these only without thinking."""


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return a model that sends its requests through `http`.

    No client retries by itself. The task does, and holds no slot while it waits.
    """
    model = _library_model(name, account, http)
    cache_tool_schemas(model)
    return model


def _library_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    if name.api is Api.MESSAGES:
        return _anthropic_model(name.name, account, http)
    if name.api is Api.GEMINI:
        return _google_model(name.name, account, http)

    from openai import AsyncOpenAI
    from pydantic_ai.models.openai import OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    client = AsyncOpenAI(
        base_url=account.url, api_key=account.key, http_client=http, timeout=http.timeout, max_retries=0
    )
    if name.api is Api.RESPONSES:
        skip_type_walk(client.responses)
        return OpenAIResponsesModel(name.name, provider=OpenAIProvider(openai_client=client))
    skip_type_walk(client.chat.completions)
    return _compatible_model(name.name, account, client)


def _anthropic_model(name: str, account: Account, http: httpx2.AsyncClient) -> Model:
    from anthropic import AsyncAnthropic
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    client = AsyncAnthropic(
        base_url=account.url, api_key=account.key, http_client=http, timeout=http.timeout, max_retries=0
    )
    return AnthropicModel(name, provider=AnthropicProvider(anthropic_client=client))


def _google_model(name: str, account: Account, http: httpx2.AsyncClient) -> Model:
    from google.genai.types import HttpRetryOptions
    from pydantic_ai.models.google import GoogleModel
    from pydantic_ai.providers.google import GoogleProvider

    no_retries = HttpRetryOptions(attempts=1)
    provider = GoogleProvider(base_url=account.url, api_key=account.key, http_client=http, retry_options=no_retries)
    return GoogleModel(name, provider=provider)


def _compatible_model(name: str, account: Account, client: AsyncOpenAI) -> Model:
    """Return a model of the Chat Completions API, of which every server has its own dialect."""
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.profiles.openai import OpenAIModelProfile
    from pydantic_ai.providers.deepseek import DeepSeekProvider
    from pydantic_ai.providers.openai import OpenAIProvider
    from pydantic_ai.providers.openai_compatible import OpenAICompatibleProvider

    if account.host == "openrouter.ai":  # It wraps each provider's private parts in a field of its own.
        from pydantic_ai.models.openrouter import OpenRouterModel
        from pydantic_ai.providers.openrouter import OpenRouterProvider

        return OpenRouterModel(name, provider=OpenRouterProvider(openai_client=client))
    if account.host == "api.deepseek.com":  # It wants a field for reasoning in every message with tool calls.
        return OpenAIChatModel(name, provider=DeepSeekProvider(openai_client=client))

    openai_profile = OpenAIProvider.model_profile(name) or {}
    profile = OpenAIModelProfile(
        # OpenAI's reasoning models refuse the old name of the limit, and some other servers ignore the new one.
        openai_chat_supports_max_completion_tokens=bool(openai_profile.get("openai_supports_reasoning")),
        # The chat templates of many open models take one system message.
        openai_chat_supports_multiple_system_messages=False,
    )
    return OpenAIChatModel(name, provider=OpenAICompatibleProvider("openai", openai_client=client, profile=profile))


def request_parameters(request: ChatRequest, profile: ModelProfile) -> ModelRequestParameters:
    """Return the tools and the format of a request."""
    tools = [
        ToolDefinition(
            name=tool.name, description=tool.description, parameters_json_schema=tool.parameters, strict=tool.strict
        )
        for tool in request.tools
    ]
    json_format = request.json_format
    if json_format is None:
        return ModelRequestParameters(function_tools=tools)
    output = OutputObjectDefinition(
        json_schema=json_format.schema or {"type": "object"}, name=json_format.name, strict=json_format.strict
    )
    # A model that cannot enforce a schema is told it in its instructions.
    is_enforced = json_format.schema is not None and profile.get("supports_json_schema_output", False)
    return ModelRequestParameters(
        function_tools=tools, output_mode="native" if is_enforced else "prompted", output_object=output
    )


def request_settings(
    request: ChatRequest, *, name: ModelName, profile: ModelProfile, conversation: Conversation, defaults: LlmSettings
) -> ModelSettings:
    """Return the settings of a request. Raises InvalidRequest."""
    effort = _effort(request, name=name, profile=profile, defaults=defaults)
    if name.api is not Api.CHAT_COMPLETIONS and not profile.get("supports_thinking"):
        effort = PROVIDERS_EFFORT  # Such a model would also refuse the higher limit for thinking.
    if effort == PROVIDERS_EFFORT:
        thinks = bool(profile.get("thinking_enabled_by_default"))
    else:
        thinks = effort != NO_THINKING
    default_tokens = defaults.reply_tokens_max or (THINKING_TOKENS if thinks else PLAIN_TOKENS)
    settings: dict[str, Any] = {"max_tokens": request.reply_tokens_max or default_tokens, "cache": True}
    if effort:
        settings["thinking"] = False if effort == NO_THINKING else effort

    match name.api:
        case Api.RESPONSES:
            settings["openai_store"] = False
        case Api.CHAT_COMPLETIONS if effort and not profile.get("supports_thinking"):
            settings["openai_reasoning_effort"] = effort  # The library would drop it for a model that it does not know.
        case Api.MESSAGES:
            settings |= _anthropic_thinking(profile, conversation, thinks=thinks)

    extra_body = dict(request.extra_body)
    if name.api is Api.CHAT_COMPLETIONS and "top_k" in request.settings:
        extra_body["top_k"] = request.settings["top_k"]  # OpenAI lacks it, but most other servers have it.
    if extra_body and name.api is Api.GEMINI:
        raise InvalidRequest(
            f"Gemini does not take {', '.join(extra_body)}; pass Pydantic AI's google_* settings in model_settings"
        )
    if extra_body:
        settings["extra_body"] = extra_body
    return cast(ModelSettings, settings | request.settings)


def _effort(request: ChatRequest, *, name: ModelName, profile: ModelProfile, defaults: LlmSettings) -> str:
    """Return how hard the model is to think."""
    if request.effort is not None:
        return request.effort
    if request.is_for_caller:
        if profile.get("thinking_always_enabled"):
            return "low"
        return NO_THINKING if profile.get("thinking_enabled_by_default") else PROVIDERS_EFFORT
    if defaults.effort != "auto":
        return defaults.effort if request.model == defaults.model else PROVIDERS_EFFORT

    # Thinking would use up a short limit, and leave no answer.
    may_think = (request.reply_tokens_max or PLAIN_TOKENS) >= PLAIN_TOKENS
    is_openai_reasoner = profile.get("openai_supports_reasoning")
    if is_openai_reasoner:
        has_sampling = not _SAMPLING.isdisjoint(request.settings)
        # OpenAI's current models take tools on Chat Completions only while they do not think.
        has_chat_tools = name.api is Api.CHAT_COMPLETIONS and bool(request.tools)
        may_think = may_think and not has_sampling and not has_chat_tools
    if may_think:
        return "high" if is_openai_reasoner else PROVIDERS_EFFORT
    return NO_THINKING if profile.get("thinking_enabled_by_default") else PROVIDERS_EFFORT


def _anthropic_thinking(profile: ModelProfile, conversation: Conversation, *, thinks: bool) -> dict[str, Any]:
    """Return the settings that keep Claude from refusing a tool loop for the thinking in it."""
    if not thinks:
        return {}
    if profile.get("anthropic_binds_thinking_blocks"):
        # Signed thinking is bound to all that precedes it, which changes if the system prompt holds the time, say.
        binding = {"prefix_mismatch_behavior": "drop_block"}
        return {"anthropic_thinking": {"type": "adaptive", "display": "summarized", "block_binding": binding}}
    if conversation.has_unsigned_calls and not profile.get("anthropic_supports_adaptive_thinking"):
        return {"thinking": False}  # An older model continues a tool loop with thinking only if it began with it.
    return {}
