"""Every count in a provider's response that changes the price of a call."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import genai_prices
import pytest

from coordinator.common.config.sdk import LlmSettings, PriceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.usage import Usage
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.metering.call import ModelResponse
from worker_agent.runtime.metering.counts import ProviderCounts
from worker_agent.runtime.metering.prices import Prices

GATEWAY = "http://gateway/v1"
OPENROUTER = "https://openrouter.ai/api/v1"
GPT, CLAUDE, GEMINI = "gpt-5.6", "claude-opus-4-8", "gemini-2.5-flash"
TOTALS = {"input_tokens": 10_000, "output_tokens": 100}
CACHE = {"cached_tokens": 1_000, "cache_write_tokens": 8_000}
CACHE_UNITS = {"cache_read_tokens": 1_000, "cache_write_tokens": 8_000}
CLAUDE_CACHE = {"input_tokens": 1_000, "cache_read_input_tokens": 1_000, "cache_creation_input_tokens": 8_000}


def chat(**fields: Any) -> dict[str, Any]:
    return {"usage": {"prompt_tokens": 10_000, "completion_tokens": 100, **fields}}


def usage(**fields: Any) -> dict[str, Any]:
    return {"usage": TOTALS | fields}


def gemini(**fields: Any) -> dict[str, Any]:
    return {"usageMetadata": {"promptTokenCount": 10_000, "candidatesTokenCount": 100, **fields}}


def charge(model: str, *events: dict[str, Any], url: str = GATEWAY, price: PriceSettings | None = None) -> Usage:
    counts = ProviderCounts()
    for event in events:
        counts.read(event)
    assert counts.usage
    response = ModelResponse(
        counts.usage, units=counts.units, price_context=counts.price_context, billed_usd=counts.billed_usd
    )
    config = ClusterConfig(llm=LlmSettings(prices=(price,) if price else ()))
    prices = Prices(SdkSettings.from_config(config, Path()))
    return prices.price(describe("chat/completions", url, {"model": model}, 100), response)


def listed_usd(model: str, units: dict[str, int], context: dict[str, str] | None = None) -> float:
    """Ask the table, because its prices change with the date."""
    used = genai_prices.Usage(**TOTALS | units)
    return float(genai_prices.calc_price(used, model, price_context=context).total_price)


SEARCHES = [{"type": "web_search_call", "action": {"type": kind}} for kind in ("search", "open_page", "search")]
COMPACTION = [{"type": "compaction", "input_tokens": 150_000, "output_tokens": 2_000}, {"type": "message", **TOTALS}]
UNIT_CASES = {
    "chat cache": (GPT, chat(prompt_tokens_details=CACHE), CACHE_UNITS),
    "responses cache": (GPT, usage(input_tokens_details=CACHE), CACHE_UNITS),
    "more written than sent": (
        GPT,
        chat(prompt_tokens_details={"cached_tokens": 4_000, "cache_write_tokens": 10_000}),
        {"cache_read_tokens": 4_000, "cache_write_tokens": 6_000},
    ),
    "impossible audio": (
        "gpt-realtime",
        chat(prompt_tokens_details={"cached_tokens": 9, "audio_tokens": 10**6}),
        {"cache_read_tokens": 9},
    ),
    "audio beside cached text": (
        "gpt-realtime",
        chat(prompt_tokens_details={"cached_tokens": 1_000, "audio_tokens": 5_000}),
        {"cache_read_tokens": 1_000, "input_audio_tokens": 5_000, "cache_audio_read_tokens": 0},
    ),
    "spoken reply": ("gpt-audio", chat(completion_tokens_details={"audio_tokens": 90}), {"output_audio_tokens": 90}),
    "hosted searches": (
        GPT,
        usage() | {"output": [*SEARCHES, {"type": "file_search_call"}]},
        {"web_searches": 2, "storage_searches": 1},
    ),
    "reasoning only in the total": (GPT, chat(total_tokens=11_000), {"output_tokens": 1_000}),
    "claude cache": (CLAUDE, usage(**CLAUDE_CACHE), CACHE_UNITS),
    "claude cache for an hour": (
        CLAUDE,
        usage(**CLAUDE_CACHE, cache_creation={"ephemeral_1h_input_tokens": 3_000}),
        CACHE_UNITS | {"cache_write_1h_tokens": 3_000},
    ),
    "claude behind a gateway that repeats counts": (
        CLAUDE,
        chat(prompt_tokens_details=CACHE, cache_read_input_tokens=1_000, cache_creation_input_tokens=8_000),
        CACHE_UNITS,
    ),
    "claude searches": (CLAUDE, usage(server_tool_use={"web_search_requests": 3}), {"web_searches": 3}),
    "claude compacts": (CLAUDE, usage(iterations=COMPACTION), {"input_tokens": 160_000, "output_tokens": 2_100}),
    "deepseek cache": ("deepseek-chat", chat(prompt_cache_hit_tokens=9_000), {"cache_read_tokens": 9_000}),
    "gemini thinks and uses tools": (
        GEMINI,
        gemini(thoughtsTokenCount=900, toolUsePromptTokenCount=500),
        {"input_tokens": 10_500, "output_tokens": 1_000},
    ),
    "gemini cached audio": (
        GEMINI,
        gemini(
            cachedContentTokenCount=4_000,
            promptTokensDetails=[{"modality": "AUDIO", "tokenCount": 6_000}],
            cacheTokensDetails=[{"modality": "AUDIO", "tokenCount": 3_000}],
        ),
        {"cache_read_tokens": 4_000, "input_audio_tokens": 6_000, "cache_audio_read_tokens": 3_000},
    ),
    "gemini draws": (
        "gemini-2.5-flash-image",
        gemini(candidatesTokensDetails=[{"modality": "IMAGE", "tokenCount": 90}]),
        {"output_image_tokens": 90},
    ),
    "gemini searches": (
        GEMINI,
        gemini() | {"candidates": [{"groundingMetadata": {"webSearchQueries": ["fjords"]}}]},
        {"web_searches": 1},
    ),
}


@pytest.mark.parametrize(("model", "response", "units"), UNIT_CASES.values(), ids=UNIT_CASES)
def test_priced_details(model: str, response: dict[str, Any], units: dict[str, int]) -> None:
    """A call costs what the table asks for its details, and not for its totals alone."""
    assert listed_usd(model, units) != listed_usd(model, {})
    assert charge(model, response).cost_usd == pytest.approx(listed_usd(model, units))


@pytest.mark.parametrize(
    ("model", "response", "context"),
    [
        (GPT, chat() | {"service_tier": "priority"}, {"service_tier": "priority"}),
        (CLAUDE, usage(speed="fast", service_tier="standard"), {"speed": "fast"}),
        ("gemini-4-argon", gemini(serviceTier="flex"), {"service_tier": "flex"}),
        ("gemini-4-argon", gemini(trafficType="ON_DEMAND_PRIORITY"), {"service_tier": "priority"}),
    ],
)
def test_tiers_and_speeds(model: str, response: dict[str, Any], context: dict[str, str]) -> None:
    """The price list is the one that the provider says it has used."""
    assert listed_usd(model, {}, context) != listed_usd(model, {})
    assert charge(model, response).cost_usd == pytest.approx(listed_usd(model, {}, context))


def test_a_stream_keeps_the_counts_of_its_first_event() -> None:
    """Anthropic's last event has only the output, or nulls for the rest."""
    first = usage(**CLAUDE_CACHE, output_tokens=1)
    last = {"usage": {"output_tokens": 100, "cache_creation_input_tokens": None}}
    assert charge(CLAUDE, first, last) == charge(CLAUDE, usage(**CLAUDE_CACHE))


def test_groq_and_mistral_have_fields_of_their_own() -> None:
    """Groq ends a stream with its usage in an extension, and Mistral names the cached tokens differently."""
    expected = charge(GPT, chat(prompt_tokens_details={"cached_tokens": 9_000}))
    assert charge(GPT, {"x_groq": {"id": "1"}}, {"usage": None, "x_groq": chat(cached_tokens=9_000)}) == expected
    assert charge(GPT, chat(num_cached_tokens=9_000)) == expected


def test_a_provider_is_paid_what_it_bills() -> None:
    """Its `cost` counts even for an unknown model, but not against an override."""
    assert charge("new/model", chat(cost=0.25), url=OPENROUTER).cost_usd == 0.25
    own_key = chat(cost=0.25, is_byok=True, cost_details={"upstream_inference_cost": 5})
    assert charge("new/model", own_key, url=OPENROUTER).cost_usd == 5.25
    not_own_key = chat(cost=0.25, cost_details={"upstream_inference_cost": 0.25})
    for response in not_own_key, chat(cost={"total_cost": 0.25}), chat(cost_in_usd_ticks=2_500_000_000):
        assert charge(GPT, response).cost_usd == 0.25
    assert charge(GPT, chat(cost=0)) == charge(GPT, chat())
    assert charge("new/model", chat(cost=0.25), url=OPENROUTER, price=PriceSettings("new/model", 0, 0)).cost_usd == 0


@pytest.mark.parametrize(
    ("cache_prices", "micro_usd"),
    [
        ((), 10_000),
        ((0.1,), 1_000 + 100 + 8_000),
        ((0.1, 1.25), 1_000 + 100 + 10_000),
        ((0.1, 1.25, 2), 1_000 + 100 + 5_000 + 8_000),
    ],
)
def test_an_override_prices_the_cache(cache_prices: tuple[float, ...], micro_usd: int) -> None:
    """Reads, writes and long writes each have a price, which defaults to the more general one."""
    response = usage(**CLAUDE_CACHE, cache_creation={"ephemeral_1h_input_tokens": 4_000})
    price = PriceSettings("own", 1, 0, *cache_prices)
    assert charge("own", response, price=price).cost_usd == pytest.approx(micro_usd / 1e6)


def test_an_override_leaves_searches_at_their_listed_price() -> None:
    """An override has only the prices of tokens, so searches do not become free."""
    response = usage(server_tool_use={"web_search_requests": 3})
    assert charge(CLAUDE, response, price=PriceSettings(CLAUDE, 0, 0)).cost_usd == pytest.approx(0.03)
