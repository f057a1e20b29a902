"""What a dispatcher knows of a task, and the order in which ready ones run. Pure.

Ready tasks are grouped into lanes by class, handler and pipeline stage, so that a task that cannot run never blocks one
that can. The more urgent class goes first. Within a class users are served in proportion to their weight (deficit
round robin), and each starts its oldest task that can run. Tasks without a user count as one user. Tasks that
continue work with a deadline have their own lanes, which go first in their class; see deadlines.py. Tasks in an outage
and paused tasks that need one version of the app have their own lanes too, as have those that need one instance.

Ageing: once a lane is past its SLA and has been passed over `AGEING_CLAIMS` times, it starts one task ahead of the
class that passed it. Nothing overtakes P0. A starved class thus gets a fixed share, and an old backlog never outranks
all new urgent work.
"""

from __future__ import annotations

import enum
import heapq
import itertools
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import CLASSES, DEFAULT_STAGE_BUFFER, Priority

if TYPE_CHECKING:
    from worker_agent.tasks.dispatcher.instances import Offer

AGEING_CLAIMS = 9
LaneKey = tuple[Priority, str, str, bool, bool, str, str]


class Phase(enum.IntEnum):
    """Where a task is, while it is in memory."""

    DELAYED = enum.auto()
    """Between two attempts."""
    SERIAL = enum.auto()
    """Behind another task of its user."""
    THROTTLED = enum.auto()
    """Held back because similar tasks of its user were throttled; see throttles.py."""
    STALLED = enum.auto()
    """Held back because its shard's writes are not becoming durable."""
    HELD = enum.auto()
    """Held back because its user is suspended."""
    WAKING = enum.auto()
    """Held back until a resident of its user is ready."""
    READY = enum.auto()
    SUSPENDED = enum.auto()
    """Waiting for a child, or paused."""
    RUNNING = enum.auto()
    TAKEN = enum.auto()
    """Reserved by a running task through `ctx.take_pending`."""


HELD_PHASES = (Phase.DELAYED, Phase.SERIAL, Phase.THROTTLED, Phase.STALLED, Phase.HELD, Phase.WAKING)
"""The phases in which a task is queued, but a free slot would not start it."""


@dataclass(slots=True)
class RunTiming:
    """The timing of an attempt for the forecast. With a deadline, it also spans the attempts after suspensions."""

    started_ms: int
    slot_ms: int = 0
    """Slot time of its ended attempts, and of the descendants that continued it."""
    continuations: int = 0


class Source(Protocol):
    """The owner of some tasks, as the dispatcher sees it."""

    is_stalled: bool

    def start(self, entry: QueueEntry, offer: Offer) -> None:
        """Claim a ready task for an instance."""

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        """End a waiting task that is out of time."""

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        """Try a paused task again now, on an instance with this version of the app if there is one."""

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue until the owner is no longer stalled."""

    def has_followers_in_line(self, entry: QueueEntry) -> bool:
        """Return whether other serial tasks wait for a task."""


class QueueEntry:
    """The fields of a queued or running task that scheduling needs."""

    __slots__ = (
        "avoid", "continues", "due_ms", "expires_ms", "has_deadline", "has_run", "id", "instance_id", "is_in_outage",
        "memory_mb", "name", "next_buffer", "next_stage", "owner", "phase", "pool", "priority", "queue", "run",
        "sequence", "stage", "user", "version",
    )  # fmt: skip

    def __init__(self, task: Task, owner: Source) -> None:
        self.owner = owner
        self.id = task.id
        self.name = sys.intern(task.name)
        self.user = sys.intern(task.user)
        self.pool = sys.intern(task.pool)
        self.priority = task.priority
        self.queue = CLASSES[task.priority].queue
        self.sequence = task.sequence
        self.due_ms = task.due_unix_ms
        self.expires_ms = task.expires_unix_ms
        self.has_deadline = task.has_deadline
        self.has_run = bool(task.attempts)
        self.avoid = ""
        """The instance on which it has just failed."""
        self.is_in_outage = False
        self.version = ""
        """The app version to try a paused task on. This and `is_in_outage` are in `lane_key`: constant while ready."""
        self.instance_id = ""
        """The only instance that may run it, because its resident is there. Fixed while it is ready."""
        self.memory_mb = task.resident_memory_mb
        """Positive if it runs a resident."""
        self.stage = self.next_stage = ""
        """"PIPELINE/INDEX", or empty for a plain task."""
        self.next_buffer = 0
        if task.HasField("pipeline"):
            pipeline, index = task.pipeline.definition, task.pipeline.stage
            self.stage = sys.intern(f"{pipeline.name}/{index}")
            if index + 1 < len(pipeline.stages):
                self.next_stage = sys.intern(f"{pipeline.name}/{index + 1}")
                self.next_buffer = pipeline.stages[index + 1].buffer or DEFAULT_STAGE_BUFFER
        self.run: RunTiming | None = None
        self.continues: RunTiming | None = None
        """The run that this task continues, which lets it go first in its class: an ancestor's run, or its own after a
        wait. It is part of `lane_key`, so it must not change while the task is ready."""
        self.phase: Phase | None = None

    @property
    def lane_key(self) -> LaneKey:
        """The key of the task's lane, which is also the first fields of `Lane`."""
        goes_first = self.continues is not None
        return self.priority, self.name, self.stage, goes_first, self.is_in_outage, self.version, self.instance_id


Place = tuple[int, int]
"""A user's place in the round robin of a class. The lowest goes first."""


@dataclass(slots=True, eq=False)
class _User:
    """A user who has ready tasks in one class."""

    name: str
    weight: float
    place: Place
    lanes: dict[Lane, OrderedDict[QueueEntry, None]] = field(default_factory=dict)
    claims: float = 0
    """The tasks started in this round. At the user's weight, the next user follows, and any excess carries over."""


@dataclass(slots=True, eq=False)
class Lane:
    """The ready tasks with one class, handler and stage. Never empty."""

    priority: Priority
    name: str
    stage: str
    goes_first: bool
    is_in_outage: bool
    version: str
    instance_id: str
    entries: OrderedDict[QueueEntry, None] = field(default_factory=OrderedDict)
    """In the order in which they became ready."""
    users: dict[Place, _User] = field(default_factory=dict)
    places: list[Place] = field(default_factory=list)
    """A heap of the keys of `users`. Obsolete items are skipped."""
    weight: float = 0
    """The sum of its users' weights."""
    last_claim: int = 0
    passed_over: int = 0
    passed_by: int = 0

    @property
    def size(self) -> int:
        """The number of tasks."""
        return len(self.entries)

    @property
    def oldest(self) -> QueueEntry:
        """The task that has been ready for longest."""
        return next(iter(self.entries))

    @property
    def first_user(self) -> _User:
        """The user who is served next."""
        while self.places[0] not in self.users:
            heapq.heappop(self.places)
        return self.users[self.places[0]]

    @property
    def head(self) -> QueueEntry:
        """The next task."""
        return next(iter(self.first_user.lanes[self]))

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether a task has waited for longer than its SLA."""
        return now_ms - self.oldest.due_ms > CLASSES[self.priority].sla_s * 1000

    def rank(self) -> tuple[float, Place, int]:
        """Return the sort key; the lowest lane goes first."""
        if self.passed_over >= AGEING_CLAIMS:
            return self.passed_by - 0.5, (self.last_claim, 0), 0
        return self.priority - 0.25 * self.goes_first, self.first_user.place, self.head.sequence

    def add_user(self, user: _User) -> None:
        """Add a user at its current place."""
        self.users[user.place] = user
        heapq.heappush(self.places, user.place)
        if len(self.places) > 2 * len(self.users) + 16:
            self.places = sorted(self.users)


class ReadyQueues:
    """The ready tasks of one pool, in lanes."""

    def __init__(self, user_weight: Callable[[str], float]) -> None:
        self._user_weight = user_weight
        self.lanes: dict[LaneKey, Lane] = {}
        self._users: dict[tuple[Priority, str], _User] = {}
        self._claims = 0
        self._ticks = itertools.count()

    def add(self, entry: QueueEntry) -> None:
        """Append a task to those of its user."""
        key = entry.lane_key
        if (lane := self.lanes.get(key)) is None:
            lane = self.lanes[key] = Lane(*key, last_claim=self._claims)
        if (user := self._users.get((entry.priority, entry.user))) is None:
            place = 2 * self._claims, next(self._ticks)
            user = self._users[entry.priority, entry.user] = _User(entry.user, self._user_weight(entry.user), place)
        if lane not in user.lanes:
            user.lanes[lane] = OrderedDict()
            lane.add_user(user)
            lane.weight += user.weight
        user.lanes[lane][entry] = lane.entries[entry] = None

    def remove(self, entry: QueueEntry) -> None:
        """Remove a task from anywhere in its lane."""
        key = entry.lane_key
        lane, user = self.lanes[key], self._users[entry.priority, entry.user]
        del user.lanes[lane][entry], lane.entries[entry]
        if not user.lanes[lane]:
            del user.lanes[lane], lane.users[user.place]
            lane.weight -= user.weight
        if not user.lanes:
            del self._users[entry.priority, entry.user]
        if not lane.entries:
            del self.lanes[key]

    def move_to_front(self, entry: QueueEntry) -> None:
        """Make a task the head of its lane."""
        lane, user = self.lanes[entry.lane_key], self._users[entry.priority, entry.user]
        user.lanes[lane].move_to_end(entry, last=False)
        lane.entries.move_to_end(entry, last=False)
        _move(user, (-1, -next(self._ticks)))

    def skip_user(self, lane: Lane) -> None:
        """Move a lane's first user to the end of the round robin."""
        _move(lane.first_user, (2 * self._claims + 1, next(self._ticks)))

    def record_claim(self, lane: Lane, now_ms: int) -> None:
        """Count a started task against a lane's first user, and age the overdue lanes behind. Call before `remove`."""
        self._claims += 1
        lane.last_claim, lane.passed_over = self._claims, 0
        user = lane.first_user
        user.claims += 1
        while user.claims >= (weight := self._user_weight(user.name)):
            user.claims -= weight
            # The odd number also puts it behind the users who arrive before the next claim.
            _move(user, (2 * self._claims + 1, next(self._ticks)))
            user = lane.first_user
        if lane.priority == TASK_PRIORITY_P0:
            return
        for other in self.lanes.values():
            if other.priority > lane.priority and other.is_overdue(now_ms):
                other.passed_over += 1
                other.passed_by = lane.priority


def _move(user: _User, place: Place) -> None:
    previous, user.place = user.place, place
    for lane in user.lanes:
        del lane.users[previous]
        lane.add_user(user)
