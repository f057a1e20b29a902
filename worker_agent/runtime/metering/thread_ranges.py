"""Record the part of a prompt that repeats a thread as a range of positions. No I/O.

Every turn sends the history again, so a copy of it would be most of what a turn stores. The transcript has those
messages already, and keeps them through summaries and rewinds. The record is only for people: no replay reads it.

A message is replaced only if all of its content is in the thread. Whatever a handler adds or changes is kept.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coordinator.fleet.tasks.model_calls import ModelMessage
from worker_agent.common.conversation.history import Turn
from worker_agent.runtime.metering.message_text import content_parts, part_text, tool_call_of


@dataclass
class Span:
    """An inclusive range of indexes into the texts and tool calls of a `ThreadParts`."""

    first: int
    last: int


class ThreadParts:
    """Finds the messages of a prompt that repeat a thread's history.

    It holds the texts and tool calls before the current task's turn, in the order in which a model gets them.
    """

    def __init__(self, thread: str, turns: Sequence[Turn], *, summary: str, summary_position: int) -> None:
        self._thread = thread
        self._contents: list[str] = []
        self._positions: list[int] = []
        self._add(summary, summary_position)
        for turn in turns:
            if turn.is_own:
                continue
            for event in turn.events:
                self._add(event.text, event.position)
                for call in event.tool_calls:
                    self._add(_call_content(call.name, call.arguments), event.position)

    def _add(self, content: str, position: int) -> None:
        if content and position:  # A repair, such as a missing tool result, has no position.
            self._contents.append(content)
            self._positions.append(position)

    def collapse(self, messages: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any] | ModelMessage]:
        """Replace each run of messages that repeat the thread with one that names their positions."""
        collapsed: list[Mapping[str, Any] | Span] = []
        next_index = 0
        for message in messages[:-1]:  # The last one stays, so that every record shows what was asked.
            span = self._find(message, start=next_index)
            if span is None:
                collapsed.append(message)
                continue
            next_index = span.last + 1
            previous = collapsed[-1] if collapsed else None
            if isinstance(previous, Span) and self._continues(previous, span):
                previous.last = span.last
            else:
                collapsed.append(span)
        collapsed += messages[-1:]
        return [self._describe(each) if isinstance(each, Span) else each for each in collapsed]

    def _find(self, message: Mapping[str, Any], *, start: int) -> Span | None:
        """Return the first range of the history, at or after `start`, that equals a message's parts, or None."""
        contents = [_content(part) for part in content_parts(message)]
        if not contents:
            return None
        for first in range(start, len(self._contents)):
            if self._contents[first] == contents[0] and self._contents[first : first + len(contents)] == contents:
                return Span(first, first + len(contents) - 1)
        return None

    def _continues(self, previous: Span, span: Span) -> bool:
        # Between two turns is only the end of the first. A longer gap may hold messages that the model has not got.
        # The distance is negative after a summary, which is stored later than the turns that follow it in a prompt.
        distance = self._positions[span.first] - self._positions[previous.last]
        return span.first == previous.last + 1 and 0 <= distance <= 2

    def _describe(self, span: Span) -> ModelMessage:
        positions = self._positions[span.first : span.last + 1]
        first = min(positions)
        last = max(positions)
        if first == last:
            return ModelMessage("thread", f"position {first} of thread {self._thread!r}")
        return ModelMessage("thread", f"positions {first} to {last} of thread {self._thread!r}")


def _content(part: object) -> str:
    call = tool_call_of(part)
    return _call_content(call.name, call.arguments) if call else part_text(part)


def _call_content(name: str, arguments: str) -> str:
    """Return a tool call's name and normalized JSON arguments as one string, for comparison across APIs.

    Some APIs take the arguments as an object, which loses their formatting.
    """
    try:
        return name + json.dumps(json.loads(arguments), sort_keys=True)
    except ValueError, RecursionError:
        return name + arguments
