"""Group a page of a thread's events into the turns that a transcript shows. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from coordinator.api.records import ThreadEvent


@dataclass(slots=True)
class Turn:
    """The events of a turn that are on the page, or one event that is part of no turn, such as a summary."""

    position: int
    """That of its user's message, which may be on an earlier page."""
    events: list[ThreadEvent] = field(default_factory=list)

    @property
    def task_id(self) -> str:
        """The task that has answered the user's message, or "" if this is no turn."""
        first = self.events[0]
        is_turn = first.type == "user" or first.position != self.position
        return first.turn if is_turn else ""

    @property
    def end(self) -> ThreadEvent | None:
        """Its latest `end` event. A turn that was redriven has several."""
        ends = [each for each in self.events if each.type == "end"]
        return ends[-1] if ends else None

    @property
    def superseded_by(self) -> int:
        """The position of the rewind or reset that has superseded it, or 0."""
        return self.events[0].superseded_by


def group_turns(events: Sequence[ThreadEvent]) -> list[Turn]:
    """Return the turns in the order of their messages. The events of turns that ran side by side are sorted apart."""
    turns: dict[int, Turn] = {}
    for event in events:
        turn = turns.setdefault(event.turn_position, Turn(event.turn_position))
        turn.events.append(event)
    return [turns[position] for position in sorted(turns)]
