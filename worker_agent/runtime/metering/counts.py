"""Read what a provider has counted for a call: its tokens, and everything else that changes its price. No I/O.

The APIs disagree about what a total includes. Here, input includes what was read from the cache and written to it, and
output includes reasoning. The details are named as the units of genai-prices, whose own extractors need to be told the
provider and the API. Behind a gateway we know neither, so the fields that are present decide.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Any

from coordinator.common.model.usage import Usage

COUNT_MAX = 1_000_000_000
"""The upper bound on a plausible count, such as of tokens. A larger one in a response is ignored as a fault."""

_FIELDS = {
    "cache_read_tokens": (
        "cache_read_input_tokens",  # Anthropic
        "prompt_tokens_details.cached_tokens",  # Chat Completions
        "input_tokens_details.cached_tokens",  # Responses
        "prompt_cache_hit_tokens",  # DeepSeek
        "cached_tokens",  # Moonshot, Together
        "num_cached_tokens",  # Mistral
        "prompt_token_details.cached_tokens",  # Mistral
    ),
    "cache_write_tokens": (
        "cache_creation_input_tokens",  # Anthropic
        "prompt_tokens_details.cache_write_tokens",  # Chat Completions
        "input_tokens_details.cache_write_tokens",  # Responses
        "prompt_tokens_details.cache_creation_tokens",  # LiteLLM
    ),
    "cache_write_1h_tokens": ("cache_creation.ephemeral_1h_input_tokens",),
    "input_audio_tokens": ("prompt_tokens_details.audio_tokens", "input_token_details.audio_tokens"),
    "input_image_tokens": ("prompt_tokens_details.image_tokens", "input_tokens_details.image_tokens"),
    "input_video_tokens": ("prompt_tokens_details.video_tokens",),
    "output_audio_tokens": ("completion_tokens_details.audio_tokens",),
    "output_image_tokens": ("completion_tokens_details.image_tokens", "output_tokens_details.image_tokens"),
    "output_reasoning_tokens": ("completion_tokens_details.reasoning_tokens", "output_tokens_details.reasoning_tokens"),
    "web_searches": ("server_tool_use.web_search_requests",),
    "audio_seconds": ("seconds",),
}
"""The dotted paths at which a provider's `usage` object may report each genai-prices unit.

A gateway may repeat a number under two names, so only the first positive value is used.
"""

_COST_UNITS_PER_USD = {
    "cost": 1,  # OpenRouter, LiteLLM
    "cost.total_cost": 1,  # Perplexity
    "estimated_cost": 1,  # DeepInfra
    "cost_in_usd_ticks": 10**10,  # xAI
}

_SEPARATE_ITERATIONS = ("compaction", "advisor_message")
"""The types of entries in Anthropic's `usage.iterations` whose tokens are missing from its totals."""

_GEMINI_MODALITIES = {"AUDIO": "audio", "IMAGE": "image", "DOCUMENT": "image", "VIDEO": "video"}
_GEMINI_DETAILS = {
    "promptTokensDetails": "input_{}_tokens",
    "toolUsePromptTokensDetails": "input_{}_tokens",
    "cacheTokensDetails": "cache_{}_read_tokens",
    "candidatesTokensDetails": "output_{}_tokens",
}
_VERTEX_TIERS = {"ON_DEMAND_PRIORITY": "priority", "ON_DEMAND_FLEX": "flex"}


class ProviderCounts:
    """The token counts and other billing details that the provider has reported so far for one call."""

    def __init__(self, has_output: bool = True) -> None:
        self.usage: Usage | None = None
        """The reported token counts, or None until both the input and the output have been counted."""
        self.units: dict[str, float] = {}
        """The nonzero priced amounts beyond `usage`, by genai-prices name, such as "web_searches"."""
        self.price_context: dict[str, str] = {}
        """What selects one of a model's price lists: `service_tier` and `speed`."""
        self.billed_usd: float | None = None
        """The call's cost in US dollars as the provider reports it, or None if the response has no cost."""
        self.has_reasoning = False
        """Whether some of the output tokens were reasoning."""
        self._has_output = has_output
        self._reported: dict[str, Any] = {}

    def read(self, response: Mapping[str, Any]) -> None:
        """Take the counts from a whole response or an event of a stream, if it has any."""
        self._note_context("service_tier", response.get("service_tier"))
        if isinstance(response.get("usageMetadata"), dict):
            self._read_gemini(response["usageMetadata"])
        elif isinstance(response.get("usage"), dict):
            self._read_usage(response["usage"])
        elif "x_groq" in response and isinstance(_value(response, "x_groq.usage"), dict):
            self._read_usage(response["x_groq"]["usage"])
        else:
            return
        self.units |= _hosted_searches(response)

    def _read_usage(self, update: dict[str, Any]) -> None:
        # Anthropic's later events give only the counts that have changed.
        self._reported |= {name: value for name, value in update.items() if value is not None}
        reported = self._reported
        self._note_context("service_tier", reported.get("service_tier"))
        self._note_context("speed", reported.get("speed"))
        self.billed_usd = _billed_usd(reported)

        amounts = _amounts(reported)
        for iteration in _objects(reported.get("iterations")):
            if iteration.get("type") in _SEPARATE_ITERATIONS:
                amounts.update(_amounts(iteration))
        self.has_reasoning = amounts["output_reasoning_tokens"] > 0
        output = reported.get("completion_tokens", reported.get("output_tokens"))
        is_output_counted = type(output) is int and 0 <= output < COUNT_MAX
        self._store(amounts, is_complete=is_output_counted or not self._has_output)

    def _read_gemini(self, reported: dict[str, Any]) -> None:
        self._note_context("service_tier", _VERTEX_TIERS.get(str(reported.get("trafficType"))))
        self._note_context("service_tier", reported.get("serviceTier"))
        amounts: Counter[str] = Counter(
            input_tokens=_count(reported, "promptTokenCount") + _count(reported, "toolUsePromptTokenCount"),
            cache_read_tokens=_count(reported, "cachedContentTokenCount"),
            output_tokens=_count(reported, "candidatesTokenCount") + _count(reported, "thoughtsTokenCount"),
        )
        for field, unit_pattern in _GEMINI_DETAILS.items():
            for detail in _objects(reported.get(field)):
                modality = _GEMINI_MODALITIES.get(str(detail.get("modality")))
                if modality:
                    amounts[unit_pattern.format(modality)] += _count(detail, "tokenCount")
        self.has_reasoning = _count(reported, "thoughtsTokenCount") > 0
        self._store(amounts, is_complete=True)

    def _store(self, amounts: Counter[str], is_complete: bool) -> None:
        input_tokens = amounts.pop("input_tokens")
        output_tokens = amounts.pop("output_tokens")
        # No part may exceed its whole, or the price table would reject all the details.
        cached_tokens = min(amounts.pop("cache_read_tokens"), input_tokens)
        amounts["cache_write_tokens"] = min(amounts["cache_write_tokens"], input_tokens - cached_tokens)
        amounts["cache_write_1h_tokens"] = min(amounts["cache_write_1h_tokens"], amounts["cache_write_tokens"])
        self.units = {unit: amount for unit, amount in amounts.items() if amount}
        if input_tokens and is_complete:
            self.usage = Usage(input_tokens, cached_tokens, output_tokens)

    def _note_context(self, name: str, value: object) -> None:
        if isinstance(value, str) and value:
            self.price_context[name] = value.lower()


def _amounts(reported: Mapping[str, Any]) -> Counter[str]:
    """Return the totals and the units of a `usage` object."""
    amounts: Counter[str] = Counter()
    for unit, paths in _FIELDS.items():
        amounts[unit] = _count(reported, *paths)
    # Only Anthropic has these two fields beside `input_tokens`, which then leaves them out.
    cache_tokens = _count(reported, "cache_read_input_tokens") + _count(reported, "cache_creation_input_tokens")
    input_tokens = _count(reported, "prompt_tokens") or _count(reported, "input_tokens") + cache_tokens
    output_tokens = _count(reported, "completion_tokens", "output_tokens")
    amounts["input_tokens"] = input_tokens
    # Some providers count hidden reasoning only in the total.
    amounts["output_tokens"] = max(output_tokens, _count(reported, "total_tokens") - input_tokens)
    return amounts


def _hosted_searches(response: Mapping[str, Any]) -> dict[str, float]:
    """Count the searches that OpenAI and Gemini bill for, and list in the reply instead of the usage."""
    searches: Counter[str] = Counter()
    for item in _objects(response.get("output")):
        # Opening a page that a search has found is free.
        if item.get("type") == "web_search_call" and _value(item, "action.type") in ("search", None):
            searches["web_searches"] += 1
        elif item.get("type") == "file_search_call":
            searches["storage_searches"] += 1
    for candidate in _objects(response.get("candidates")):
        queries = _value(candidate, "groundingMetadata.webSearchQueries")
        if queries and isinstance(queries, list):
            searches["web_searches"] += len(queries)
    return dict(searches)


def _billed_usd(reported: Mapping[str, Any]) -> float | None:
    """Return the cost that a `usage` object names, if any."""
    for path, units_per_usd in _COST_UNITS_PER_USD.items():
        cost = _value(reported, path)
        if isinstance(cost, int | float) and 0 <= cost < COUNT_MAX * units_per_usd:
            return cost / units_per_usd + _upstream_usd(reported)
    return None


def _upstream_usd(reported: Mapping[str, Any]) -> float:
    """Return what the customer's own key was billed behind OpenRouter, whose `cost` is then only its fee."""
    cost = _value(reported, "cost_details.upstream_inference_cost")
    if reported.get("is_byok") and isinstance(cost, int | float) and 0 < cost < COUNT_MAX:
        return cost
    return 0


def _count(reported: Mapping[str, Any], *paths: str) -> int:
    """Return the first positive number at one of the paths, rounded up, or else 0."""
    for path in paths:
        value = _value(reported, path)
        if isinstance(value, int | float) and 0 < value < COUNT_MAX:
            return math.ceil(value)
    return 0


def _value(value: object, path: str) -> object:
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _objects(value: object) -> list[dict[str, Any]]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []
