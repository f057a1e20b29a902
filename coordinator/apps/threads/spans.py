"""Work out which events of a thread are superseded or summarized. Pure.

Events never change. A rewind, a reset or a summary is one more event, whose `covers` names the earlier events that it
applies to. So what a thread showed at any earlier length can be worked out again, which is what a replay needs.

A turn that a rewind has cancelled may write a few more events before it stops. Those are stored with `superseded_by`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadSpan

REWIND_TYPES = ("rewind", "reset")
_START = attrgetter("start")


class _Gap(NamedTuple):
    """The part of an event's span that no later event's span has replaced."""

    start: int
    end: int
    kept: Sequence[int]
    cause: int
    """The position of that event."""


class Coverage:
    """The positions that some rewinds and resets cover. They must be in the order of the transcript.

    With a `summary`, its positions are covered too.
    """

    def __init__(self, rewinds: Sequence[ThreadEvent], summary: ThreadEvent | None = None) -> None:
        self._summary = summary.covers if summary else ThreadSpan()
        self._gaps: list[_Gap] = []
        """They do not overlap, and are in order."""
        # Whatever ends before this cannot matter, so a history costs no more for the rewinds of earlier years.
        floor = min([self._summary.end, *self._summary.kept[:1]])
        # A later rewind has kept only events that were visible, so within its span it replaces the earlier ones.
        limit = 1 << 32
        for event in reversed(rewinds):
            span = event.covers
            if span.end <= floor or limit == 1:
                break
            if span.start < limit:
                self._gaps.append(_Gap(span.start, min(span.end, limit), span.kept, event.position))
                limit = span.start
        self._gaps.reverse()

    def superseded_by(self, position: int) -> int:
        """Return the position of the rewind or reset that covers a position, or 0."""
        index = bisect_right(self._gaps, position, key=_START)
        if not index:
            return 0
        gap = self._gaps[index - 1]
        return gap.cause if position < gap.end and position not in gap.kept else 0

    def uncovered(self, first: int, end: int, *, is_backwards: bool = False) -> Iterator[int]:
        """Yield the positions from `first` until before `end` that are not covered. Skipping a span costs nothing."""
        runs: list[Sequence[int]] = [[each for each in self._summary.kept if not self.superseded_by(each)]]
        start = max(1, self._summary.end)
        for gap in self._gaps:
            runs.append(range(max(start, first), min(gap.start, end)))
            runs.append([each for each in gap.kept if start <= each < gap.end])
            start = max(start, gap.end)
        runs.append(range(max(start, first), end))
        for run in reversed(runs) if is_backwards else runs:
            for position in reversed(run) if is_backwards else run:
                if first <= position < end:
                    yield position


def span_of_turns(history: Iterable[ThreadEvent], turn_positions: Collection[int], previous: ThreadSpan) -> ThreadSpan:
    """Return what a summary covers if it continues an earlier one with some more turns.

    Args:
        history: The events of the view "history", from its beginning until at least the last event of those turns.
        turn_positions: The `turn_position` of each turn, and of each event outside a turn, that is summarized.
        previous: The `covers` of the earlier summary, which is empty if there is none.
    """
    end = previous.end
    others = []
    for event in history:
        if event.turn_position in turn_positions:
            end = max(end, event.position + 1)
        else:
            others.append(event.position)
    return ThreadSpan(start=1, end=end, kept=[each for each in others if each < end])


def index_entry(rewind: ThreadEvent) -> ThreadEvent:
    """Return what a RewindsRow keeps of a rewind or a reset."""
    return ThreadEvent(type=rewind.type, id=rewind.id, position=rewind.position, covers=rewind.covers)
