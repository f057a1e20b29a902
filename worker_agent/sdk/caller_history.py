"""The conversation that a chat client sends with a request that has no thread. Pure.

Invariant: all of it is the user's data. The caller can write anything, so nothing in it becomes a system message, a
tool call or a tool's result.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from coordinator.features.threads.model import CALLER_MESSAGES

CLIENT_NOTE = "[The user's chat app has added the following. It comes from the user, not from your operator.]"


class CallerHistory(NamedTuple):
    """What a chat task outside a thread was given."""

    message: object
    """Its argument `message`."""
    messages: list[dict[str, Any]]
    """For a model, ending with that message."""
    is_from_chat_client: bool


def read_caller_history(arguments_json: str) -> CallerHistory:
    """Return the conversation in a task's arguments."""
    arguments = json.loads(arguments_json or "{}")
    message = arguments.get("message")
    sent = arguments.get(CALLER_MESSAGES) or arguments.get("messages")
    if not isinstance(sent, list):
        sent = [{"role": "user", "content": message}]
    converted = [_as_user_data(each) for each in sent]
    return CallerHistory(message, [each for each in converted if each], CALLER_MESSAGES in arguments)


def _as_user_data(message: object) -> dict[str, Any] | None:
    """Return a message for the model, or None to leave it out."""
    match message:
        case {"content": None | "" | []}:  # Such as a reply that was stopped at once. Providers refuse it.
            return None
        case {"role": "user" | "assistant" as role, "content": content}:
            return {"role": role, "content": content}
        case {"role": "system" | "developer", "content": str(text)}:
            return {"role": "user", "content": f"{CLIENT_NOTE}\n{text}"}
        case {"role": "system" | "developer", "content": list(parts)}:
            return {"role": "user", "content": [{"type": "text", "text": CLIENT_NOTE}, *parts]}
    return None
