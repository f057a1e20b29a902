"""Price model calls. Nothing is downloaded.

The sources of a price, in order of precedence: `[[llm.prices]]`, the cost in the response, the genai-prices table.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, lru_cache
from itertools import product
from typing import TYPE_CHECKING

from coordinator.common.config.sdk import PriceSettings
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.usage import Usage
from worker_agent.common.conversation.budget import TOKEN_BYTES
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.metering.call import ModelRequest, ModelResponse

if TYPE_CHECKING:
    from genai_prices.data_snapshot import DataSnapshot
    from genai_prices.types import ModelInfo

_SEARCH_UNITS = ("web_searches", "storage_searches")
_CORE_UNITS = (
    "input_tokens",
    "output_tokens",
    "cache_read_tokens",
    "cache_write_tokens",
    "cache_write_1h_tokens",
    *_SEARCH_UNITS,
)
"""The units that are still priced if genai-prices rejects a call's detailed amounts as inconsistent.

These units never contradict each other.
"""


@cache
def _table() -> DataSnapshot:
    with requires_extra("worker", "metering a model call"):
        from genai_prices.data_snapshot import get_snapshot

    return get_snapshot()


@lru_cache
def _listed_model(model: str) -> ModelInfo | None:
    try:
        _, listed = _table().find_provider_model(model, provider=None, provider_id=None, provider_api_url=None)
    except LookupError:
        return None
    return listed


def listed_window_tokens(model: str) -> int:
    """Return a model's context window in tokens from genai-prices, or 0 if unknown. Call `Prices.load` first."""
    listed = _listed_model(model)
    if listed is None:
        return 0
    return listed.context_window or 0


@lru_cache
def _largest_window_tokens(model: str) -> int:
    """Return the most tokens that a model reads for any account, or 0 if unknown.

    A price for prompts beyond the listed window shows that some accounts have a larger one.
    """
    from genai_prices.types import TieredPrices

    listed = _listed_model(model)
    if listed is None or not listed.context_window:
        return 0
    price = listed.get_prices(datetime.now(UTC)).input_mtok
    tiers = price.tiers if isinstance(price, TieredPrices) else []
    if any(tier.start >= listed.context_window for tier in tiers):
        return 0
    return listed.context_window


class Prices:
    """Computes the cost of model calls in US dollars, for one process. Call `load` before the other methods."""

    def __init__(self, settings: SdkSettings) -> None:
        self._overrides = {price.model: price for price in settings.llm.prices}

    async def load(self) -> None:
        """Import the genai-prices table in a thread, because that can take a second."""
        if not _table.cache_info().currsize:
            await asyncio.to_thread(_table)

    async def close(self) -> None:
        """Do nothing."""

    def provider(self, url: str) -> str:
        """Return the id of the provider at a URL, or "" for a proxy or a private server."""
        try:
            return _table().find_provider(None, None, url).id
        except LookupError:
            return ""

    def price(self, request: ModelRequest, response: ModelResponse) -> Usage:
        """Return a response's usage with its cost.

        If the requested model has no known price, the model that the response names is looked up instead.
        """
        if not response.usage.tokens:
            return response.usage
        return replace(response.usage, cost_usd=self._cost_usd(request, response))

    def price_most(self, request: ModelRequest) -> Usage:
        """Return the most that a call can use, with its cost."""
        window_tokens = _largest_window_tokens(request.model) or request.input_tokens_max
        # The window caps only the guess at a document's length. Text counts in full, in case the table is wrong.
        readable_tokens = max(window_tokens, TOKEN_BYTES * request.input_tokens)
        input_tokens = min(request.input_tokens_max, readable_tokens)
        most = Usage(input_tokens, output_tokens=request.output_tokens_max, is_estimate=True)
        return self.price(request, ModelResponse(most))

    def _cost_usd(self, request: ModelRequest, response: ModelResponse) -> float | None:
        amounts = _amounts(request, response)
        override = self._overrides.get(request.model) or self._overrides.get(response.model)
        if override:
            # An override has only the prices of tokens.
            searches = _only(amounts, _SEARCH_UNITS)
            searches_usd = self._listed_cost_usd(request, response, searches) if searches else None
            return _overridden_cost_usd(override, amounts) + (searches_usd or 0)

        if response.billed_usd:
            return response.billed_usd
        # OpenRouter has free models. Other gateways also report 0 for a model whose price they do not know.
        if response.billed_usd == 0 and self.provider(request.url) == "openrouter":
            return 0

        cost_usd = self._listed_cost_usd(request, response, amounts)
        if cost_usd is None:
            # The table rejects details that contradict each other, such as more audio than input.
            cost_usd = self._listed_cost_usd(request, response, _only(amounts, _CORE_UNITS))
        return cost_usd

    def _listed_cost_usd(
        self, request: ModelRequest, response: ModelResponse, amounts: Mapping[str, int]
    ) -> float | None:
        """Return the table's price, or None if it does not know the model or rejects the amounts."""
        import genai_prices

        models = [name for name in (request.model, response.model) if name]
        provider = request.priced_as or self.provider(request.url)
        # Without a provider, as behind a proxy, the table takes the model's maker. It knows none for embeddings.
        providers = [provider] if provider else [None, "openai"]
        context = _price_context(request, response)
        for model, provider_id in product(models, providers):
            with suppress(LookupError, ValueError):
                calculation = _table().calc(
                    genai_prices.Usage(**amounts),
                    model_ref=model,
                    provider_id=provider_id,
                    provider_api_url=None,
                    genai_request_timestamp=None,
                    price_context=context,
                )
                return float(calculation.total_price)
        return None


def _amounts(request: ModelRequest, response: ModelResponse) -> dict[str, int]:
    """Return all that a call has used, by unit. The provider's counts replace the request's estimates."""
    usage = response.usage
    amounts = {
        "input_tokens": usage.input_tokens,
        "cache_read_tokens": usage.cached_tokens,
        "output_tokens": usage.output_tokens,
        **request.units,
        **response.units,
    }
    # The table needs to know how much of each medium was cached. If the provider does not say, text is cached first.
    uncached_tokens = usage.input_tokens - usage.cached_tokens
    for medium in ("audio", "image", "video"):
        medium_tokens = amounts.get(f"input_{medium}_tokens")
        if medium_tokens:
            amounts.setdefault(f"cache_{medium}_read_tokens", max(0, medium_tokens - uncached_tokens))
    if request.operation == "image":
        amounts.setdefault("output_image_tokens", usage.output_tokens)
    if "audio_seconds" in amounts:
        amounts["input_audio_seconds"] = amounts["audio_seconds"]
    return {unit: math.ceil(amount) for unit, amount in amounts.items()}


def _only(amounts: Mapping[str, int], units: tuple[str, ...]) -> dict[str, int]:
    return {unit: amount for unit, amount in amounts.items() if unit in units}


def _price_context(request: ModelRequest, response: ModelResponse) -> dict[str, str]:
    """Return the tier and speed that the provider has used, or else those that were asked for."""
    asked = {name: request.parameters.get(name) for name in ("service_tier", "speed")}
    return {name: value for name, value in asked.items() if isinstance(value, str)} | dict(response.price_context)


def _overridden_cost_usd(price: PriceSettings, amounts: Mapping[str, int]) -> float:
    read_price = _or_else(price.cached_usd_per_million, price.input_usd_per_million)
    write_price = _or_else(price.cache_write_usd_per_million, price.input_usd_per_million)
    long_write_price = _or_else(price.cache_write_1h_usd_per_million, write_price)

    read_tokens = amounts["cache_read_tokens"]
    written_tokens = amounts.get("cache_write_tokens", 0)
    long_written_tokens = amounts.get("cache_write_1h_tokens", 0)
    return (
        (amounts["input_tokens"] - read_tokens - written_tokens) * price.input_usd_per_million
        + read_tokens * read_price
        + (written_tokens - long_written_tokens) * write_price
        + long_written_tokens * long_write_price
        + amounts["output_tokens"] * price.output_usd_per_million
    ) / 1e6


def _or_else(price: float, default: float) -> float:
    """Return a price, or `default` if the settings leave it at -1."""
    return default if price < 0 else price
