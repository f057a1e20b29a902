"""Group a page of a thread's events into the turns that a transcript shows, and choose and name their steps. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from coordinator.api.records import ThreadEvent
from coordinator.fleet.tasks.history import decode_value, shorten
from coordinator.ui.waterfall import Row

MESSAGE_CHARS_MAX = 20_000
DETAIL_CHARS_MAX = 2_000
"""The maximum characters displayed of a model's reasoning, and of a tool's arguments or result."""

_LABELS = {
    # A replay finds a step by its recorded name, so these are reworded only for display.
    r".+\.call_tool:(.+)": r"Tool \1",
    r"tool (.+)": r"Tool \1",
    r".+__model\.request.*": "Model request",
    r"ctx\.wait_for approval-\w+": "Wait for approval",
    r"ctx\.(?:wait_for|select) (.+)": r"Wait for \1",
    r"ctx\.(?:result|select)": "Wait for a child task",
    r"ctx\.sleep": "Sleep",
}


@dataclass(slots=True)
class Turn:
    """The events of a turn that are on the page, or one event that is part of no turn, such as a summary."""

    position: int
    """The position in the thread of the user message that started the turn, which may be on an earlier page."""
    events: list[ThreadEvent] = field(default_factory=list)

    @property
    def task_id(self) -> str:
        """The id of the task that answered the user's message, or "" for an event that belongs to no turn."""
        first = self.events[0]
        is_turn = first.type == "user" or first.position != self.position
        return first.turn if is_turn else ""

    @property
    def end(self) -> ThreadEvent | None:
        """The turn's latest `end` event on this page, or None. A turn that was redriven has several."""
        ends = [each for each in self.events if each.type == "end"]
        return ends[-1] if ends else None

    @property
    def superseded_by(self) -> int:
        """The position in the thread of the rewind or reset event that has superseded this turn, or 0."""
        return self.events[0].superseded_by

    @property
    def events_json(self) -> str:
        """The turn's events as a JSON array for conversation.js to render, with long texts truncated."""
        return json.dumps([_shown_fields(each) for each in self.events], ensure_ascii=False)


def _shown_fields(event: ThreadEvent) -> dict[str, object]:
    fields = asdict(event)
    if event.type != "approval":  # Whoever approves must see all of it.
        fields["text"] = shorten(event.text, DETAIL_CHARS_MAX if event.type == "tool" else MESSAGE_CHARS_MAX)
        fields["reasoning"] = shorten(event.reasoning, DETAIL_CHARS_MAX)
        for call in fields["tool_calls"]:
            call["arguments"] = shorten(call["arguments"], DETAIL_CHARS_MAX)
    for attachment in fields["attachments"]:
        del attachment["reference"]
    shown = {name: value for name, value in fields.items() if value}
    if event.value:
        shown["value"] = decode_value(event.value)
    return shown


def group_turns(events: Sequence[ThreadEvent]) -> list[Turn]:
    """Group events by turn, even if concurrent turns interleave, and order the turns by their user messages."""
    turns: dict[int, Turn] = {}
    for event in events:
        turn = turns.setdefault(event.turn_position, Turn(event.turn_position))
        turn.events.append(event)
    return [turns[position] for position in sorted(turns)]


def without_bookkeeping(rows: Sequence[Row]) -> list[Row]:
    """Return the rows that say what the agent did, without those that only a replay needs."""
    hidden_roles = {"bookkeeping", "time", "read"}
    if any(row.kind == "call" for row in rows):
        hidden_roles.add("model")  # Such a step only wraps a call, whose own row has the tokens and the cost.
    return [row for row in rows if row.role not in hidden_roles]


def step_label(row: Row) -> str:
    """Return a step's name for people, such as "Tool book_train"."""
    if row.kind == "call":
        return f"Model {row.name.removeprefix('chat ')}"
    if row.kind == "child":
        return f"Child task {row.name}"
    for pattern, label in _LABELS.items():
        match = re.fullmatch(pattern, row.name)
        if match:
            return match.expand(label)
    if row.role == "work":  # The name of a framework's node already says what it is.
        return row.name[:1].upper() + row.name[1:]
    return f"{row.kind.capitalize()} {row.name}"
