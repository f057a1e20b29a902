"""What a front end's copy of a conversation means: a rewind is never guessed, and a stale tab changes nothing."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordinator.api.v1.thread_pb2 import OpenTurn, Thread, ThreadEvent
from coordinator.fleet.tasks.waits import new_signal
from worker_agent.tasks.gateway.front_ends import ai_sdk, pages
from worker_agent.tasks.gateway.front_ends.intents import (
    CANNOT_REWIND,
    STALE,
    Append,
    Copy,
    Edit,
    Intent,
    Join,
    Message,
    Refuse,
    Regenerate,
    decide,
    is_next_message,
)

REFUSED = Refuse(STALE)


def turn(name: str, position: int, state: str = "succeeded") -> list[ThreadEvent]:
    return [
        ThreadEvent(type="user", id=name, turn=name, text="hi", position=position),
        ThreadEvent(type="assistant", id=f"re-{name}", turn=name, text="hello", position=position + 1),
        ThreadEvent(type="end", turn=name, state=state, position=position + 2),
    ]


EVENTS = turn("a", 1) + turn("b", 4)
B = EVENTS[3]


def intent(
    ids: str, *, text: str = "hi", events: list[ThreadEvent] = EVENTS, thread: Thread | None = None, **fields: Any
) -> Intent:
    """Decide about a copy in which each letter is the id of a user's message."""
    copy = Copy(message=Message(ids[-1], text, []), earlier_ids=list(ids[:-1]), **fields)
    whole = Thread(length=len(events), last_posted=4)
    whole.MergeFrom(thread or Thread())
    return decide(copy, whole, events, has_earlier=events[0].position > 1)


@pytest.mark.parametrize(
    ("ids", "fields", "expected"),
    [
        ("abn", {}, Append()),
        ("n", {}, Append()),
        ("bn", {"seen": 6}, Append()),  # The page shows only the end of the thread.
        ("abxn", {"seen": 6}, Append()),  # Message x was refused.
        ("an", {"seen": 6}, Edit(4)),
        ("n", {"seen": 6}, Edit(1)),
        ("an", {}, REFUSED),
        ("an", {"seen": 3}, REFUSED),
        ("n", {"seen": 3}, REFUSED),
        ("an", {"seen": 99}, REFUSED),
        ("axn", {"seen": 6}, REFUSED),  # The page has gone back to a branch that was edited away.
        ("ab", {"seen": 6}, Regenerate(4)),
        ("a", {"seen": 6}, Regenerate(1)),
        ("ab", {"seen": 6, "text": "other"}, Edit(4)),
        ("ab", {"text": "other"}, REFUSED),
        ("a", {"seen": 3}, REFUSED),
        ("ab", {}, Join(B)),
        ("ab", {"seen": 4}, Join(B)),  # The connection was lost before the reply.
        ("ab", {"seen": 6, "reply_ids": ["re-b"]}, Join(B)),
        ("ab", {"seen": 6, "reply_ids": ["call"]}, Regenerate(4)),
        ("ab", {"seen": 6, "action": "send"}, Join(B)),
        ("a", {"action": "edit", "text": "other"}, Edit(1)),
        ("a", {"action": "regenerate"}, Regenerate(1)),
        ("a", {"action": "regenerate", "seen": 3}, REFUSED),
        ("ab", {"action": "regenerate last"}, Regenerate(4)),
        ("a", {"action": "regenerate last"}, REFUSED),
        ("abn", {"action": "regenerate last"}, Append()),  # The first request was lost.
    ],
)
def test_a_copy_rewinds_only_with_proof(ids: str, fields: dict[str, Any], expected: Intent) -> None:
    assert intent(ids, **fields) == expected


def test_a_stopped_turn_is_regenerated_and_a_running_one_is_joined() -> None:
    assert intent("ab", seen=4, events=turn("a", 1) + turn("b", 4, "cancelled")) == Regenerate(4)
    running = Thread(turns=[OpenTurn(id="b")])
    assert intent("ab", seen=5, events=EVENTS[:5], thread=running) == Join(B)
    assert intent("ab", action="regenerate last", events=EVENTS[:5], thread=running) == Join(B)
    assert intent("a", seen=5, events=EVENTS[:5], thread=running) == Regenerate(1)


def test_what_else_is_refused() -> None:
    """A tab that has missed an edit, an edit whose place is not loaded, and any rewind of a resident's thread."""
    assert intent("abn", seen=2, thread=Thread(last_rewind=3)) == REFUSED
    assert intent("n", seen=6, events=EVENTS[3:], thread=Thread(length=6)) == REFUSED
    assert intent("an", seen=6, thread=Thread(has_resident=True)) == Refuse(CANNOT_REWIND)


@pytest.mark.parametrize("character", ["a", '"', "\U0001f600"])
def test_a_long_result_of_the_page_fits_a_signal(character: str) -> None:
    signal = new_signal("result", pages.tool_result(character * 100_000), "id")
    assert "too long" in json.loads(signal.value)


@pytest.mark.parametrize(
    ("earlier_ids", "fields", "is_enough"),
    [
        ("ab", {"seen": 6}, True),
        ("ab", {"action": "send"}, True),
        ("", {}, True),
        ("", {"seen": 6}, False),  # It edits the first message.
        ("a", {"seen": 6}, False),
        ("ab", {"action": "edit"}, False),
    ],
)
def test_only_a_next_message_needs_no_older_events(earlier_ids: str, fields: dict[str, Any], is_enough: bool) -> None:
    copy = Copy(message=Message("n", "hi", []), earlier_ids=list(earlier_ids), **fields)
    assert is_next_message(copy, EVENTS[3:]) == is_enough


def test_the_system_messages_of_a_page_become_its_context() -> None:
    message = {"id": "s", "role": "system", "parts": [{"type": "text", "text": "Be kind."}]}
    body = ai_sdk.ChatBody.model_validate({"id": "a", "system": "Be brief.", "messages": [message]})
    assert [each["value"] for each in body.page()["context"]] == ["Be brief.", "Be kind."]
