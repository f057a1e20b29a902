"""The buffers between the stages of pipelines, which may be in different pools. No I/O.

Invariant: only items that wait for a slot hold back the stage before them. Other items may wait for a task that has yet
to pass through that stage, and counting them could deadlock the pipeline.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from worker_agent.tasks.dispatcher import usage
from worker_agent.tasks.dispatcher.counts import add_count
from worker_agent.tasks.dispatcher.entries import HELD_PHASES, Phase, QueueEntry


class BufferUse(NamedTuple):
    """How many items are in a stage's buffer."""

    here: int
    elsewhere: float
    """The number of the stage's ready items at all other dispatchers."""
    of_user: int


class PipelineBuffers:
    """Counts one dispatcher's queued items. `on_room` is called when an item has stopped waiting for a slot."""

    def __init__(self, others: usage.OtherDispatchers, on_room: Callable[[], None]) -> None:
        self._others = others
        self._on_room = on_room
        self.ready_by_stage = Counter[str]()
        self._queued_by_stage_and_user = Counter[tuple[str, str]]()
        self._held_by_stage_and_user = Counter[tuple[str, str]]()
        """By stage and user, the number of queued items that a free slot would not start (`HELD_PHASES`)."""

    def on_move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Count an item that is about to leave `entry.phase` for another."""
        self._count(entry, entry.phase, -1)
        self._count(entry, phase, 1)
        if entry.phase is Phase.READY and phase is not Phase.READY:
            self._on_room()

    def _count(self, entry: QueueEntry, phase: Phase | None, change: int) -> None:
        key = (entry.stage, entry.user)
        if phase is Phase.READY:
            self.ready_by_stage[entry.stage] += change
            add_count(self._queued_by_stage_and_user, key, change)
        elif phase in HELD_PHASES:
            add_count(self._held_by_stage_and_user, key, change)
            add_count(self._queued_by_stage_and_user, key, change)

    def buffer_use(self, entry: QueueEntry) -> BufferUse:
        """Return how full the buffer is for a new item.

        The held items of other users do not count, or one user could block a pipeline for everyone.
        """
        key = (entry.stage, entry.user)
        return BufferUse(
            here=self.ready_by_stage[entry.stage] + self._held_by_stage_and_user[key],
            elsewhere=self._others.use(usage.ready_items(entry.stage)),
            of_user=self._queued_by_stage_and_user[key],
        )

    def is_backed_up(self, entry: QueueEntry) -> bool:
        """Return whether an item's next stage has a full buffer. Each dispatcher always has room for one item."""
        here = self.ready_by_stage[entry.next_stage]
        return here > 0 and here + self._others.use(usage.ready_items(entry.next_stage)) >= entry.next_buffer

    def is_user_backed_up(self, entry: QueueEntry) -> bool:
        """Return whether the held items of an item's user would fill half of its next stage's buffer."""
        return 2 * self._held_by_stage_and_user[entry.next_stage, entry.user] >= entry.next_buffer
