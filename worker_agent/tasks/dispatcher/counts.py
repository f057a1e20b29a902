"""Count the tasks of one pool, whether or not they are in memory. No I/O.

Invariant: no operation looks at all tasks, and nothing is kept for a user who has none.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from typing import NamedTuple

from msgspec import Struct

from coordinator.fleet.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry

DELAYED = "delayed"
"""The `RestingKey.kind` of a task that is not due yet."""
FAILING = "failing"
"""The `RestingKey.kind` of a resident that keeps failing."""
FULL = "full"
"""The `RestingKey.kind` of a resident whose files are near a limit."""
UNADMITTED = "unadmitted"
"""The `RestingKey.kind` of a dead letter that was refused when it was due, and has never run."""
DEAD_EXPIRED = "dead_expired"
"""The `RestingKey.kind` of a dead letter that has expired. Any other expired task has the kind "expired"."""


class RestingKey(NamedTuple):
    """The key under which an owner's `TaskTotals` counts *resting* tasks: those that are stored but not in memory."""

    pool: str
    priority: int
    kind: str
    """The name of a state, DELAYED, FAILING, FULL, UNADMITTED or DEAD_EXPIRED."""
    stage: str
    """A pipeline stage as PIPELINE/INDEX, the name of a failing or full resident, or empty."""

    @classmethod
    def parse(cls, text: str) -> RestingKey:
        """Read a stored key."""
        pool, priority, kind, stage = text.split(" ")
        return cls(pool=pool, priority=int(priority), kind=kind, stage=stage)

    def encode(self) -> str:
        """Return the key to store."""
        return f"{self.pool} {self.priority} {self.kind} {self.stage}"


class PhaseKey(Struct, frozen=True):
    """The key under which tasks in memory are counted: priority class, pipeline stage and phase."""

    priority: Priority
    stage: str
    phase: Phase


class TaskCounts:
    """Counts one pool's tasks on this worker, by phase, by queue and by user."""

    def __init__(self) -> None:
        self.in_memory = Counter[PhaseKey]()
        self.resting = Counter[RestingKey]()
        self.by_queue = Counter[str]()
        """By queue name, the number of tasks that count towards the queue's size limit."""
        self.by_queue_and_user = Counter[tuple[str, str]]()
        self.busy_by_user = Counter[str]()
        """By user, the number of tasks that hold a slot. A resident holds none, and neither does an idle attempt."""
        self._idle: set[QueueEntry] = set()

    @property
    def idle(self) -> int:
        """The number of running tasks that hold no slot."""
        return len(self._idle)

    def on_move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Count a task that is about to leave `entry.phase` for another."""
        old = entry.phase
        if old is not None:
            self.in_memory[PhaseKey(entry.priority, entry.stage, old)] -= 1
        if phase is not None:
            self.in_memory[PhaseKey(entry.priority, entry.stage, phase)] += 1

        if old is None and phase is not None:
            self._count_queued(entry.queue, entry.user, 1)
        elif old is not None and phase is None:
            self._count_queued(entry.queue, entry.user, -1)

        if old is not Phase.RUNNING and phase is Phase.RUNNING:
            if entry.is_resident:
                self._idle.add(entry)
            else:
                add_count(self.busy_by_user, entry.user, 1)
        elif old is Phase.RUNNING and phase is not Phase.RUNNING:
            if entry in self._idle:
                self._idle.remove(entry)
            else:
                add_count(self.busy_by_user, entry.user, -1)

    def on_promoted(self, entry: QueueEntry, priority: Priority) -> None:
        """Count a task in memory that is about to leave `entry.priority` for another class."""
        assert entry.phase is not None
        self.in_memory[PhaseKey(entry.priority, entry.stage, entry.phase)] -= 1
        self.in_memory[PhaseKey(priority, entry.stage, entry.phase)] += 1

    def set_idle(self, entry: QueueEntry, is_idle: bool) -> None:
        """Count a running task that has given up its slot for a wait, or has taken it again."""
        if entry.is_resident or is_idle == (entry in self._idle):
            return
        if is_idle:
            self._idle.add(entry)
            add_count(self.busy_by_user, entry.user, -1)
        else:
            self._idle.remove(entry)
            add_count(self.busy_by_user, entry.user, 1)

    def count_resting(self, key: RestingKey, user: str, change: int) -> None:
        """Change the count of a user's tasks that are not in memory."""
        self.resting[key] += change
        if key.kind == DELAYED:  # They can all become due at once, so the queue must keep room for them.
            self._count_queued(CLASSES[Priority(key.priority)].queue, user, change)

    def _count_queued(self, queue: str, user: str, change: int) -> None:
        self.by_queue[queue] += change
        add_count(self.by_queue_and_user, (queue, user), change)


def add_count[Key: Hashable](counts: Counter[Key], key: Key, change: int) -> None:
    """Change a count, and forget it at zero, because users are unlimited in number."""
    count = counts.get(key, 0) + change
    if count:
        counts[key] = count
    else:
        counts.pop(key, None)
