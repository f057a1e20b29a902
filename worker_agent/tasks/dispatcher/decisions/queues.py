"""The in-memory index of unfinished tasks, and the order in which ready ones run. Pure.

Ready tasks are grouped into lanes by class, handler and pipeline stage, so that a task that cannot run never blocks one
that can. The more urgent class goes first. Within a class users take turns, in proportion to their weight (deficit
round robin), and a turn goes to the user's oldest task that can run. Tasks without a user count as one user. Tasks that
continue work with a deadline have their own lanes, which go first in their class; see deadlines.py.

Ageing: once a lane is past its SLA and has been passed over `AGEING_CLAIMS` times, it gets one claim ahead of the class
that passed it. Nothing overtakes P0. A starved class thus gets a fixed share, and an old backlog never outranks all new
urgent work.
"""

from __future__ import annotations

import enum
import heapq
import itertools
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.dispatch_pb2 import AttemptTiming
from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.decisions.holdings import Holding

AGEING_CLAIMS = 9


class Phase(enum.IntEnum):
    """Where an unfinished task is. The first five refine the WAITING state."""

    DELAYED = enum.auto()
    SERIAL = enum.auto()
    """Behind another task of its user."""
    THROTTLED = enum.auto()
    """Parked behind its flow's gate; see throttles.py."""
    READY = enum.auto()
    SUSPENDED = enum.auto()
    """Waiting for a time, a signal or a child. Only its bytes count against a limit; see waits.py."""
    RUNNING = enum.auto()
    FORWARDING = enum.auto()
    SEALING = enum.auto()
    TAKEN = enum.auto()
    """Part of another task's turn; see messages.py."""


WAITING_PHASES = (Phase.DELAYED, Phase.SERIAL, Phase.THROTTLED, Phase.READY)
"""The phases in which a task is queued."""
HELD_PHASES = (Phase.DELAYED, Phase.SERIAL, Phase.THROTTLED)
"""Those of them in which a free slot would not start it."""


@dataclass(slots=True)
class Run:
    """An attempt that this dispatcher has started. Under a deadline, it includes the attempts that resume it."""

    started_ms: int
    slot_ms: int = 0
    """Slot time of its ended attempts, and of the descendants that continued it."""
    continuations: int = 0


class Entry:
    """The fields of an unfinished task that scheduling needs."""

    __slots__ = (
        "continues",
        "due_ms",
        "expires_ms",
        "has_output",
        "holding",
        "id",
        "is_serial",
        "name",
        "phase",
        "priority",
        "queue",
        "record",
        "run",
        "sequence",
        "stage",
        "submitted_ms",
        "timing",
        "user",
    )  # fmt: skip

    def __init__(self, task: Task) -> None:
        self.id = task.id
        self.name = sys.intern(task.name)
        self.user = sys.intern(task.user)
        self.priority = task.priority
        self.queue = CLASSES[task.priority].queue
        self.sequence = task.sequence
        self.submitted_ms = task.submitted_unix_ms
        self.due_ms = task.due_unix_ms
        self.expires_ms = task.expires_unix_ms
        self.is_serial = task.serial
        self.stage = ""
        """"PIPELINE/INDEX", or empty for a plain task."""
        if task.HasField("pipeline"):
            self.stage = sys.intern(f"{task.pipeline.definition.name}/{task.pipeline.stage}")
        self.has_output = False
        self.holding: Holding | None = None
        self.timing: AttemptTiming | None = None
        """The last report of its running attempt."""
        self.run: Run | None = None
        self.continues: Run | None = None
        """The run in whose turn it starts: an ancestor's, or its own after a wait. Fixed while it is ready."""
        self.phase: Phase | None = None
        self.record: Task | None = task
        """None only while the task is waiting and its stored record is current."""

    @property
    def task(self) -> Task:
        """The record, which must be in memory."""
        assert self.record is not None
        return self.record

    @property
    def lane_key(self) -> tuple[Priority, str, str, bool]:
        """The first fields of its `Lane`."""
        return self.priority, self.name, self.stage, self.continues is not None


Place = tuple[int, int]
"""A user's place in the turn order of a class. The lowest goes first."""


@dataclass(slots=True, eq=False)
class _User:
    """A user who has ready tasks in one class."""

    name: str
    place: Place
    lanes: dict[Lane, OrderedDict[Entry, None]] = field(default_factory=dict)
    claims: float = 0
    """Claims that its earlier turns have not paid for."""


@dataclass(slots=True, eq=False)
class Lane:
    """The ready tasks with one class, handler and stage. Never empty."""

    priority: Priority
    name: str
    stage: str
    goes_first: bool
    entries: OrderedDict[Entry, None] = field(default_factory=OrderedDict)
    """In the order in which they became ready."""
    users: dict[Place, _User] = field(default_factory=dict)
    places: list[Place] = field(default_factory=list)
    """A heap of the keys of `users`. Obsolete items are skipped."""
    last_claim: int = 0
    passed_over: int = 0
    passed_by: int = 0

    @property
    def size(self) -> int:
        """The number of tasks."""
        return len(self.entries)

    @property
    def oldest(self) -> Entry:
        """The task that has been ready for longest."""
        return next(iter(self.entries))

    @property
    def first_user(self) -> _User:
        """The user whose turn it is."""
        while self.places[0] not in self.users:
            heapq.heappop(self.places)
        return self.users[self.places[0]]

    @property
    def head(self) -> Entry:
        """The next task."""
        return next(iter(self.first_user.lanes[self]))

    def upcoming(self, count: int) -> list[Entry]:
        """Return approximately the next `count` tasks, starting with the head."""
        each = max(1, count // len(self.users))
        users = dict.fromkeys([self.first_user, *filter(None, map(self.users.get, self.places[:count]))])
        return [entry for user in users for entry in itertools.islice(user.lanes[self], each)]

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
    """The ready tasks of all four queues."""

    def __init__(self) -> None:
        self.lanes: dict[tuple[Priority, str, str, bool], Lane] = {}
        self._users: dict[tuple[Priority, str], _User] = {}
        self._claims = 0
        self._ticks = itertools.count()

    def add(self, entry: Entry) -> None:
        """Append a task to those of its user."""
        key = entry.lane_key
        if (lane := self.lanes.get(key)) is None:
            lane = self.lanes[key] = Lane(*key, last_claim=self._claims)
        if (user := self._users.get((entry.priority, entry.user))) is None:
            user = self._users[entry.priority, entry.user] = _User(entry.user, (2 * self._claims, next(self._ticks)))
        if lane not in user.lanes:
            user.lanes[lane] = OrderedDict()
            lane.add_user(user)
        user.lanes[lane][entry] = lane.entries[entry] = None

    def remove(self, entry: Entry) -> None:
        """Remove a task from anywhere in its lane."""
        key = entry.lane_key
        lane, user = self.lanes[key], self._users[entry.priority, entry.user]
        del user.lanes[lane][entry], lane.entries[entry]
        if not user.lanes[lane]:
            del user.lanes[lane], lane.users[user.place]
        if not user.lanes:
            del self._users[entry.priority, entry.user]
        if not lane.entries:
            del self.lanes[key]

    def move_to_front(self, entry: Entry) -> None:
        """Make a task the head of its lane."""
        lane, user = self.lanes[entry.lane_key], self._users[entry.priority, entry.user]
        user.lanes[lane].move_to_end(entry, last=False)
        lane.entries.move_to_end(entry, last=False)
        _move(user, (-1, -next(self._ticks)))

    def pass_turn(self, lane: Lane) -> None:
        """Put a lane's first user behind the others."""
        _move(lane.first_user, (2 * self._claims + 1, next(self._ticks)))

    def record_claim(self, lane: Lane, now_ms: int, user_weight: Callable[[str], float]) -> None:
        """Charge a lane's first user, and age the lanes that were passed over. Call before `remove`."""
        self._claims += 1
        lane.last_claim, lane.passed_over = self._claims, 0
        user = lane.first_user
        user.claims += 1
        while user.claims >= (weight := user_weight(user.name)):
            user.claims -= weight
            # The odd number also puts it behind the users who arrive before the next claim.
            _move(user, (2 * self._claims + 1, next(self._ticks)))
            user = lane.first_user
        if lane.priority == TASK_PRIORITY_P0:
            return
        for other in self.lanes.values():
            if other.priority > lane.priority and now_ms - other.oldest.due_ms > CLASSES[other.priority].sla_s * 1000:
                other.passed_over += 1
                other.passed_by = lane.priority


def _move(user: _User, place: Place) -> None:
    previous, user.place = user.place, place
    for lane in user.lanes:
        del lane.users[previous]
        lane.add_user(user)
