"""Prices, and what the journal keeps of prompts."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordinator.common.config.sdk import LlmSettings, PriceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.usage import Usage
from coordinator.fleet.tasks.model_calls import ModelCall
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.metering.call import ModelRequest, ModelResponse
from worker_agent.runtime.metering.prices import Prices
from worker_agent.runtime.metering.prompts import MESSAGES_MAX, PromptRecorder

OPENAI, PROXY = "https://api.openai.com/v1", "http://proxy/v1"


def request(*texts: str, model: str = "m", url: str = PROXY) -> ModelRequest:
    return ModelRequest("chat", url, model, [{"role": "user", "content": text} for text in texts], {}, 0, 0, 0, 0)


def record(transcript: PromptRecorder, *texts: str) -> ModelCall:
    call, prefixes = transcript.describe(request(*texts))
    transcript.remember(call.number, prefixes)
    return ModelCall.from_json(call.to_json())


@pytest.mark.parametrize(
    ("url", "model", "answered_by", "cost_usd"),
    [
        (OPENAI, "gpt-4o-mini", "", 0.15 + 0.075 + 0.6),
        (PROXY, "gpt-4o-mini", "", 0.15 + 0.075 + 0.6),
        (PROXY, "my-deployment", "gpt-4o-mini-2024-07-18", 0.15 + 0.075 + 0.6),
        (OPENAI, "gpt-4o", "", 1 + 0.5 + 4),
        (PROXY, "own", "gpt-4o-mini", 1 + 1 + 4),
        (PROXY, "nameless", "", None),
        ("https://api.groq.com/openai/v1", "gpt-4o-mini", "", None),
    ],
)
def test_prices(url: str, model: str, answered_by: str, cost_usd: float | None) -> None:
    """An override wins over the table, and a known provider is not given another's price."""
    llm = LlmSettings(prices=(PriceSettings("gpt-4o", 1, 4, 0.5), PriceSettings("own", 1, 4)))
    prices = Prices(SdkSettings.from_config(ClusterConfig(llm=llm), Path()))
    response = ModelResponse(Usage(2e6, 1e6, 1e6), model=answered_by)
    assert prices.price(request(model=model, url=url), response).cost_usd == pytest.approx(cost_usd)


def test_an_agent_loop_stores_each_message_once() -> None:
    """Each record has only what its call added, and names the call that has the rest."""
    transcript, texts = PromptRecorder(64_000), [f"message {number}" for number in range(200)]
    calls = [record(transcript, *texts[:count]) for count in range(2, 201, 2)]
    assert [message.text for call in calls for message in call.prompt] == texts
    assert (calls[-1].repeated_from, calls[-1].repeated_messages) == (99, 198)


def test_a_long_history_or_document_is_bounded() -> None:
    """The instructions and the question survive, and every cut is marked."""
    call = record(PromptRecorder(1_000), "rules", *["turn"] * 500, "a" * 10**6 + "z", "why? \ud800")
    texts = [message.text for message in call.prompt]
    assert (texts[:2], texts[-1], len(texts)) == (["rules", "483 messages"], "why? ?", MESSAGES_MAX + 1)
    assert (texts[-2][-1], "characters ...]" in texts[-2]) == ("z", True)
    assert 1_000 < len("".join(texts)) < 1_100
    assert [message.role for message in record(PromptRecorder(0), "secret").prompt] == ["omitted"]
