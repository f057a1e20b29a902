"""A model's latency ends when its stream begins to reason or to answer."""

from __future__ import annotations

import pytest

from worker_agent.runtime.llm.reading import PartialReply
from worker_agent.runtime.metering.call import ModelRequest

USAGE = {"prompt_tokens": 1, "completion_tokens": 90, "completion_tokens_details": {"reasoning_tokens": 80}}
GEMINI_USAGE = {"promptTokenCount": 1, "candidatesTokenCount": 10, "thoughtsTokenCount": 80, "totalTokenCount": 91}


def read(*events: object) -> PartialReply:
    request = ModelRequest(
        operation="chat",
        url="https://llm.example",
        model="thinker",
        messages=[],
        parameters={},
        input_tokens=1,
        input_tokens_max=1,
        output_tokens_max=100,
        output_tokens_reserved=100,
    )
    reading = PartialReply(request)
    for event in events:
        reading.read_event(event)
    return reading


@pytest.mark.parametrize(
    "event",
    [
        {"choices": [{"delta": {"reasoning_content": "Hm"}}]},
        {"type": "response.output_item.added", "item": {"type": "reasoning"}},
        {"type": "content_block_start", "content_block": {"type": "thinking", "thinking": ""}},
        {"candidates": [{"content": {"parts": [{"thought": True, "text": "Hm"}]}}]},
    ],
)
def test_reasoning_is_output(event: object) -> None:
    reading = read(event, {"choices": [], "usage": USAGE})
    assert reading.began_at_s
    assert not reading.answered_at_s
    assert not reading.has_reasoned_silently


def test_an_acknowledgement_is_no_output() -> None:
    assert not read({"choices": [{"delta": {"role": "assistant"}}]}, {"type": "response.created"}).began_at_s


@pytest.mark.parametrize(
    "event",
    [
        {"choices": [{"delta": {"content": "Yes"}}], "usage": USAGE},
        {"candidates": [{"content": {"parts": [{"text": "Yes"}]}}], "usageMetadata": GEMINI_USAGE},
    ],
)
def test_hidden_reasoning_is_known_by_its_count(event: object) -> None:
    assert read(event).has_reasoned_silently
