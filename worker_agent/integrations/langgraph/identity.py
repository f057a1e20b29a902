"""Identify what a handler gives a graph, so that a replay can tell whether it is the same."""

from __future__ import annotations

from typing import Any

from coordinator.fleet.tasks.payloads import to_plain


def plain_input(input: Any) -> Any:
    """Return a graph's input as JSON that is the same in every attempt."""
    return _without_message_ids(to_plain(input, converts_keys=True, unknown=lambda each: type(each).__name__))


def _without_message_ids(value: Any) -> Any:
    """Leave out the ids that LangChain generates for new messages, which differ in every attempt."""
    if isinstance(value, list):
        return [_without_message_ids(each) for each in value]
    if isinstance(value, dict):
        is_message = "content" in value and "type" in value
        return {key: _without_message_ids(each) for key, each in value.items() if not (is_message and key == "id")}
    return value
