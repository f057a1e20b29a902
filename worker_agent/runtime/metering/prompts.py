"""Choose what the journal keeps of prompts. No I/O.

Each request repeats the whole conversation, so storing it all would grow with the square of its length. A record
therefore refers to an earlier call of the attempt for the messages that both start with. Of the rest it keeps a bounded
number: the first, which usually holds the instructions, and the latest. The others are in earlier turns' records.
Messages that are in the task's thread are not copied at all; see thread_ranges.py.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from coordinator.fleet.tasks.model_calls import ModelCall, ModelMessage
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.message_text import message_text
from worker_agent.runtime.metering.thread_ranges import ThreadParts

MESSAGES_MAX = 20
LABEL_CHARS_MAX = 500
WORD_CHARS_MAX = 40
"""The maximum characters recorded of a role or a finish reason, which a caller or provider could make any length."""


class PromptRecorder:
    """Builds the journal records of one attempt's model calls, with deduplicated and truncated prompts."""

    def __init__(self, prompt_chars_max: int) -> None:
        self._chars_max = prompt_chars_max
        self._count = 0
        self._first_calls: dict[int, int] = {}
        """Maps the hash of a prompt's leading messages to the number of the first call that started with them."""
        self.thread_parts: ThreadParts | None = None
        """The thread history that the attempt read last, if any. Messages found in it are recorded by position."""

    def describe(self, request: ModelRequest) -> tuple[ModelCall, list[int]]:
        """Return a new call's record without its outcome, and the hashes of its prompt's new prefixes.

        Pass the hashes to `remember` once the record is stored.
        """
        self._count += 1
        collapsed = self.thread_parts.collapse(request.messages) if self.thread_parts else request.messages
        messages = [each if isinstance(each, ModelMessage) else _recorded(each) for each in collapsed]
        prefixes = _prefix_hashes(messages)
        repeated = self._repeated_count(prefixes)
        record = ModelCall(
            number=self._count,
            operation=request.operation,
            model=request.model,
            parameters=cut(_parameters_text(request.parameters), LABEL_CHARS_MAX),
            repeated_messages=repeated,
            repeated_from=self._first_calls.get(prefixes[repeated], 0),
            prompt=self._fit(messages[repeated:]),
        )
        return record, prefixes[repeated + 1 :]

    def remember(self, number: int, prefixes: list[int]) -> None:
        """Register the prompt prefix hashes of call `number`, so that later records can refer to its messages."""
        for prefix in prefixes:
            self._first_calls.setdefault(prefix, number)

    def _repeated_count(self, prefixes: list[int]) -> int:
        """Return the number of leading messages that a prompt shares with an earlier call's prompt."""
        message_count = len(prefixes) - 1
        # The last message is always stored, so that every record shows what was asked.
        for count in range(message_count - 1, 0, -1):
            if prefixes[count] in self._first_calls:
                return count
        return 0

    def _fit(self, messages: list[ModelMessage]) -> list[ModelMessage]:
        """Return the first and the latest messages, cut to the limit on characters."""
        if not self._chars_max:
            return [_omission(len(messages))]
        omitted = max(0, len(messages) - MESSAGES_MAX)
        kept = messages[:1] + messages[1 + omitted :]
        chars_max = _fair_share([len(message.text) for message in kept], self._chars_max)
        kept = [ModelMessage(message.role, cut(message.text, chars_max)) for message in kept]
        if omitted:
            kept.insert(1, _omission(omitted))
        return kept


def _recorded(message: Mapping[str, Any]) -> ModelMessage:
    return ModelMessage(role=cut(str(message.get("role")), WORD_CHARS_MAX), text=message_text(message))


def _prefix_hashes(messages: list[ModelMessage]) -> list[int]:
    """Return a list whose item N is the hash of the first N messages."""
    hashes = [0]
    for message in messages:
        hashes.append(hash((hashes[-1], message)))
    return hashes


def _fair_share(lengths: list[int], total: int) -> int:
    """Return the length to cut texts to, so that short ones stay whole and the long ones share what is left."""
    left = total
    for index, length in enumerate(sorted(lengths)):
        share = left // (len(lengths) - index)
        if length > share:
            return share
        left -= length
    return total


def _omission(count: int) -> ModelMessage:
    return ModelMessage("omitted", f"{count:,} messages")


def cut(text: str, chars_max: int) -> str:
    """Keep `chars_max` characters of a text, replacing its middle with a note of how many are missing.

    Invalid Unicode is replaced too.
    """
    excess = len(text) - chars_max
    if excess > 0:
        middle = chars_max // 2
        text = f"{text[:middle]}[... {excess:,} characters ...]{text[middle + excess :]}"
    return text.encode(errors="replace").decode()


def _parameters_text(parameters: Mapping[str, Any]) -> str:
    return " ".join(f"{name}={_value_text(value)}" for name, value in parameters.items())


def _value_text(value: object) -> str:
    """Return a parameter's value in short. Of a tool or a schema, that is its name."""
    match value:
        case {"function": {"name": name}} | {"name": name}:
            return str(name)
        case list():
            return ",".join(map(_value_text, value))
    return cut(json.dumps(value, ensure_ascii=False), LABEL_CHARS_MAX // 5)
