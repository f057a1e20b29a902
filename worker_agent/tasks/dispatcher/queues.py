"""The in-memory index of unfinished tasks, and the order in which ready ones run. Pure.

Ready tasks are grouped into lanes by class, handler and pipeline stage, so that a task that cannot run never blocks one
that can. The more urgent class goes first. Within a class the oldest task does, except in the normal queue, where lanes
and users take turns, and users get turns in proportion to their weight (deficit round robin).

Ageing: once a lane is past its SLA and has been passed over `AGEING_CLAIMS` times, it gets one claim ahead of the class
that passed it. Nothing overtakes P0. A starved class thus gets a fixed share, and an old backlog never outranks all new
urgent work.
"""

from __future__ import annotations

import enum
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import CLASSES, Priority

AGEING_CLAIMS = 9
FAIR_QUEUE = "normal"


class Phase(enum.IntEnum):
    """Where an unfinished task is. The first five refine the WAITING state."""

    DELAYED = enum.auto()
    SERIAL = enum.auto()
    """Behind another task of its user."""
    PUBLISHED = enum.auto()
    """Runnable, but not yet delivered by the broker."""
    THROTTLED = enum.auto()
    """Parked behind its flow's gate; see throttles.py."""
    READY = enum.auto()
    RUNNING = enum.auto()
    FORWARDING = enum.auto()
    SEALING = enum.auto()


WAITING_PHASES = (Phase.DELAYED, Phase.SERIAL, Phase.PUBLISHED, Phase.THROTTLED, Phase.READY)


class Entry:
    """The fields of an unfinished task that scheduling needs."""

    __slots__ = (
        "due_ms",
        "expires_ms",
        "has_output",
        "id",
        "is_serial",
        "name",
        "phase",
        "priority",
        "queue",
        "record",
        "sequence",
        "stage",
        "user",
    )  # fmt: skip

    def __init__(self, task: Task) -> None:
        self.id = task.id
        self.name = sys.intern(task.name)
        self.user = task.user
        self.priority = task.priority
        self.queue = CLASSES[task.priority].queue
        self.sequence = task.sequence
        self.due_ms = task.due_unix_ms
        self.expires_ms = task.expires_unix_ms
        self.is_serial = task.serial
        self.stage = ""
        """"PIPELINE/INDEX", or empty for a plain task."""
        if task.HasField("pipeline"):
            self.stage = sys.intern(f"{task.pipeline.definition.name}/{task.pipeline.stage}")
        self.has_output = False
        self.phase: Phase | None = None
        self.record: Task | None = task
        """None only while the task is waiting and its stored record is current."""

    @property
    def task(self) -> Task:
        """The record, which must be in memory."""
        assert self.record is not None
        return self.record


@dataclass(slots=True, eq=False)
class Lane:
    """The ready tasks with one class, handler and stage. Never empty."""

    priority: Priority
    name: str
    stage: str
    is_fair: bool
    users: OrderedDict[str, OrderedDict[Entry, None]] = field(default_factory=OrderedDict)
    """In turn order. A lane that is not fair has the single user ""."""
    claims: dict[str, float] = field(default_factory=dict)
    """By user: claims that its earlier turns have not paid for."""
    size: int = 0
    last_claim: int = 0
    passed_over: int = 0
    passed_by: int = 0

    @property
    def head(self) -> Entry:
        """The next task."""
        return next(iter(next(iter(self.users.values()))))

    def upcoming(self, count: int) -> list[Entry]:
        """Return approximately the next `count` tasks, starting with the head."""
        each = max(1, count // len(self.users))
        return [entry for entries in islice(self.users.values(), count) for entry in islice(entries, each)]

    def rank(self) -> tuple[float, int]:
        """Return the sort key; the lowest lane goes first."""
        if self.passed_over >= AGEING_CLAIMS:
            return self.passed_by - 0.5, self.last_claim
        return self.priority, self.last_claim if self.is_fair else self.head.sequence


class ReadyQueues:
    """The ready tasks of all four queues."""

    def __init__(self) -> None:
        self.lanes: dict[tuple[Priority, str, str], Lane] = {}
        self._claims = 0

    def add(self, entry: Entry) -> None:
        """Append a task to its lane."""
        key = entry.priority, entry.name, entry.stage
        if (lane := self.lanes.get(key)) is None:
            lane = self.lanes[key] = Lane(*key, is_fair=entry.queue == FAIR_QUEUE, last_claim=self._claims)
        lane.users.setdefault(entry.user if lane.is_fair else "", OrderedDict())[entry] = None
        lane.size += 1

    def remove(self, entry: Entry) -> None:
        """Remove a task from anywhere in its lane."""
        key = entry.priority, entry.name, entry.stage
        lane = self.lanes[key]
        user = entry.user if lane.is_fair else ""
        del lane.users[user][entry]
        lane.size -= 1
        if not lane.users[user]:
            del lane.users[user]
            lane.claims.pop(user, None)
        if not lane.size:
            del self.lanes[key]

    def move_to_front(self, entry: Entry) -> None:
        """Make a task the head of its lane."""
        lane = self.lanes[entry.priority, entry.name, entry.stage]
        user = entry.user if lane.is_fair else ""
        lane.users.move_to_end(user, last=False)
        lane.users[user].move_to_end(entry, last=False)

    def record_claim(self, lane: Lane, now_ms: int, user_weight: Callable[[str], float]) -> None:
        """Charge a lane's first user, and age the lanes that were passed over. Call before `remove`."""
        self._claims += 1
        lane.last_claim, lane.passed_over = self._claims, 0
        if lane.is_fair:
            user = next(iter(lane.users))
            lane.claims[user] = lane.claims.get(user, 0) + 1
            while lane.claims.get(user, 0) >= (weight := user_weight(user)):
                lane.claims[user] -= weight
                lane.users.move_to_end(user)
                user = next(iter(lane.users))
        if lane.priority == TASK_PRIORITY_P0:
            return
        for other in self.lanes.values():
            if other.priority > lane.priority and now_ms - other.head.due_ms > CLASSES[other.priority].sla_s * 1000:
                other.passed_over += 1
                other.passed_by = lane.priority
