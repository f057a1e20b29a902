"""Choose Pydantic AI's parameters and settings for one request."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Any, cast

from pydantic_ai.models import ModelRequestParameters
from pydantic_ai.output import OutputObjectDefinition
from pydantic_ai.profiles import ModelProfile
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import ToolDefinition

from coordinator.apps.common.providers import OPENROUTER
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.llm.accounts import Api, ModelName
from worker_agent.runtime.llm.chat.conversation import Conversation
from worker_agent.runtime.llm.chat.request import NO_THINKING, PROVIDERS_EFFORT, ChatRequest
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS, THINKING_TOKENS

_SAMPLING = frozenset({"temperature", "top_p"})
"""The sampling settings that OpenAI's models accept only with reasoning turned off."""

_log = logging.getLogger(__name__)


def request_parameters(request: ChatRequest, name: ModelName, profile: ModelProfile) -> ModelRequestParameters:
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
    schema = json_format.schema
    is_strict = None if request.reply_class else json_format.strict  # With None, it is strict if the schema allows.
    output = OutputObjectDefinition(json_schema=schema or {"type": "object"}, name=json_format.name, strict=is_strict)
    # A model that cannot enforce a schema is told it in its instructions.
    is_enforced = schema is not None and profile.get("supports_json_schema_output", False)
    may_force_strict = name.api in (Api.MESSAGES, Api.CONVERSE, Api.OTHER) or name.provider is OPENROUTER
    if may_force_strict and (is_strict is False or _has_free_keys(schema)):
        is_enforced = False
    return ModelRequestParameters(
        function_tools=tools, output_mode="native" if is_enforced else "prompted", output_object=output
    )


def _has_free_keys(schema: object) -> bool:
    """Return whether a JSON schema has an object with arbitrary keys. Strict mode would force it to be empty."""
    if isinstance(schema, list):
        return any(map(_has_free_keys, schema))
    if not isinstance(schema, dict):
        return False
    is_open = schema.get("additionalProperties", False) is not False or "patternProperties" in schema
    return is_open or any(map(_has_free_keys, schema.values()))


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
        case Api.CONVERSE if thinks and conversation.has_unsigned_calls and _is_older_claude_on_bedrock(profile):
            settings["thinking"] = False  # As at Anthropic.
        case Api.OTHER:  # The library has made this client.
            settings["max_retries"] = 0
            settings["timeout"] = defaults.timeout_s

    extra_body = dict(request.extra_body)
    if name.api is Api.CHAT_COMPLETIONS and "top_k" in request.settings:
        extra_body["top_k"] = request.settings["top_k"]  # OpenAI lacks it, but most other servers have it.
    if extra_body and name.api is Api.GEMINI:
        raise InvalidRequest(
            f"Gemini does not take {', '.join(extra_body)}; pass Pydantic AI's google_* settings in model_settings"
        )
    if extra_body:
        settings["bedrock_additional_model_requests_fields" if name.api is Api.CONVERSE else "extra_body"] = extra_body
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
        if has_chat_tools:
            _warn_of_chat_tools(name.name)
        may_think = may_think and not has_sampling and not has_chat_tools
    if may_think:
        return "high" if is_openai_reasoner else PROVIDERS_EFFORT
    return NO_THINKING if profile.get("thinking_enabled_by_default") else PROVIDERS_EFFORT


@lru_cache(64)
def _warn_of_chat_tools(model: str) -> None:
    """Warn, once per model, that calls with tools do not reason because they use Chat Completions.

    The Responses API is not chosen automatically, because a proxy's URL does not show whether it has that API.
    """
    _log.warning(
        "%s does not reason in calls with tools, because they use Chat Completions; if its server has the Responses "
        'API, begin its name with "openai:" or "azure-responses:"',
        model,
    )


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


def _is_older_claude_on_bedrock(profile: ModelProfile) -> bool:
    is_claude = profile.get("bedrock_thinking_variant") == "anthropic"
    return is_claude and not profile.get("bedrock_supports_adaptive_thinking")
