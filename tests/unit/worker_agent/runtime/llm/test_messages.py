"""Token estimates and history trimming."""

from typing import Any

import pytest

from coordinator.common.model.errors import InvalidRequest
from worker_agent import estimate_tokens, trim_history
from worker_agent.runtime.llm.dialect import CHAT
from worker_agent.runtime.llm.formats import describe


def test_trimming_keeps_system_messages_and_the_newest_whole_turns_that_fit() -> None:
    roles = ["system", "user", "assistant", "tool", "assistant", "developer", "user", "assistant", "user"]
    messages = [{"role": role, "content": f"message {index}"} for index, role in enumerate(roles)]
    two_turns, one_turn = ([messages[index] for index in kept] for kept in ([0, 5, 6, 7, 8], [0, 5, 8]))
    for budget in range(estimate_tokens(one_turn), estimate_tokens(messages) + 1):
        longest = next(each for each in (messages, two_turns, one_turn) if estimate_tokens(each) <= budget)
        assert trim_history(messages, budget) == longest
    with pytest.raises(InvalidRequest, match=f"about {estimate_tokens(one_turn)} tokens"):
        trim_history(messages, estimate_tokens(one_turn) - 1)


def test_an_image_is_not_counted_as_text() -> None:
    image: dict[str, Any] = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 400_000}}
    assert estimate_tokens([{"role": "user", "content": [image]}]) < 2_000


def test_an_author_the_meter_and_a_history_count_alike() -> None:
    """They differ only in the few tokens around a text."""
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}
    messages = [{"role": "user", "content": [{"type": "text", "text": "blå " * 4_000}, image]}]
    metered = describe("chat/completions", "https://models.example", {"messages": messages}, reply_tokens=1)
    assert estimate_tokens(messages) == metered.input_tokens
    assert estimate_tokens(messages) == pytest.approx(CHAT.tokens(messages), abs=10)
