"""The order in which ready tasks run. No I/O.

Invariant: all tasks of a *lane* can run in the same places, so a task that cannot run never blocks one that can. Lanes
differ by class, handler and pipeline stage. Tasks in an outage, paused tasks that need one version of the app, and
tasks that need one instance have their own lanes too.

The more urgent class goes first. Within a class, tasks that continue work with a deadline go first; see deadlines.py.
Turns that have waited for admission are next; see admission.py. Then users are served in proportion to their weight
(deficit round robin), and each starts its oldest task that can run. Tasks without a user count as one user.

Ageing: once a lane is past its SLA and has been passed over `AGEING_CLAIMS` times, it starts one task ahead of the
class that passed it. Nothing overtakes P0. A starved class thus gets a fixed share, and an old backlog never outranks
all new urgent work.
"""

from __future__ import annotations

import enum
import heapq
import itertools
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.fleet.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.entries import LaneKey, QueueEntry

AGEING_CLAIMS = 9


class Place(Struct, frozen=True, order=True):
    """A user's place in the round robin of a class. The lowest goes first, comparing the fields in this order."""

    claims: int
    """How many tasks the pool had started when the user took this place. -1 is ahead of everyone."""
    had_turn: bool
    """Whether the user was just moved to the back. They then also go behind users who arrive before the next start."""
    tick: int


class Tier(enum.IntEnum):
    """The order of lanes within a class."""

    AGED = enum.auto()
    """A lane of a less urgent class that this class has passed over too often."""
    CONTINUATION = enum.auto()
    ADMITTED = enum.auto()
    ORDINARY = enum.auto()


class Rank(Struct, frozen=True, order=True):
    """A lane's position among all lanes. The lowest goes first, comparing the fields in this order."""

    priority: int
    tier: Tier
    place: Place
    sequence: int
    """The sequence number of the lane's next task. Among one user's lanes, it makes the oldest task start first."""


@dataclass(slots=True, eq=False)
class _User:
    """A user who has ready tasks in one class."""

    name: str
    weight: float
    place: Place
    lanes: dict[Lane, OrderedDict[QueueEntry, None]] = field(default_factory=dict)
    """The user's ready tasks by lane, each as an ordered set."""
    claims: float = 0
    """The number of tasks that the user has started in this pass of the round robin.

    When it reaches the user's weight, the next user is served, and any excess carries over.
    """


class Lane:
    """A queue of ready tasks that share a `LaneKey`, and so a class and the instances that may run them.

    A lane is never empty.
    """

    def __init__(self, key: LaneKey, last_claim: int) -> None:
        self.key = key
        self.priority = key.priority
        self.name = key.name
        self.entries: OrderedDict[QueueEntry, None] = OrderedDict()
        """The lane's tasks as an ordered set, in the order in which they became ready."""
        self.users: dict[Place, _User] = {}
        self._places: list[Place] = []
        """A heap of the keys of `users`. Obsolete items are skipped."""
        self.weight: float = 0
        """The sum of its users' weights."""
        self.last_claim = last_claim
        """How many tasks the pool had started when this lane last started one, or was created."""
        self.passed_over = 0
        """How often a more urgent class went first while this lane was past its SLA, since it last started a task."""
        self.passed_by = 0
        """The priority class that last went ahead of this lane while it was past its SLA."""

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
        while self._places[0] not in self.users:
            heapq.heappop(self._places)
        return self.users[self._places[0]]

    @property
    def head(self) -> QueueEntry:
        """The task that starts next: the first task of the user who is served next."""
        return next(iter(self.first_user.lanes[self]))

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether a task has waited for longer than its SLA."""
        return now_ms - self.oldest.due_ms > CLASSES[self.priority].sla_s * 1000

    def rank(self) -> Rank:
        """Return the lane's sort key. The lane with the lowest one starts a task next."""
        if self.passed_over >= AGEING_CLAIMS:
            # Among aged lanes, the one that has started nothing for longest goes first.
            place = Place(claims=self.last_claim, had_turn=False, tick=0)
            return Rank(priority=self.passed_by, tier=Tier.AGED, place=place, sequence=0)
        tier = Tier.ORDINARY
        if self.key.is_continuation:
            tier = Tier.CONTINUATION
        elif self.key.is_admitted:
            tier = Tier.ADMITTED
        return Rank(priority=self.priority, tier=tier, place=self.first_user.place, sequence=self.head.sequence)

    def add_user(self, user: _User) -> None:
        """Add a user to the lane's round robin, at `user.place`."""
        self.users[user.place] = user
        heapq.heappush(self._places, user.place)
        if len(self._places) > 2 * len(self.users) + 16:  # Mostly obsolete. A sorted list is a heap too.
            self._places = sorted(self.users)


class ReadyQueues:
    """The ready tasks of one pool, in lanes."""

    def __init__(self, user_weight: Callable[[str], float]) -> None:
        self._user_weight = user_weight
        self.lanes: dict[LaneKey, Lane] = {}
        self._users: dict[tuple[Priority, str], _User] = {}
        """The users with ready tasks, by class and name. A user's round-robin place applies to all lanes of a class."""
        self._claims = 0
        self._ticks = itertools.count()

    def add(self, entry: QueueEntry) -> None:
        """Append a task to those of its user."""
        key = entry.lane_key
        lane = self.lanes.get(key)
        if lane is None:
            lane = Lane(key, last_claim=self._claims)
            self.lanes[key] = lane
        user = self._users.get((entry.priority, entry.user))
        if user is None:
            place = Place(claims=self._claims, had_turn=False, tick=next(self._ticks))
            user = _User(entry.user, self._user_weight(entry.user), place)
            self._users[entry.priority, entry.user] = user
        if lane not in user.lanes:
            user.lanes[lane] = OrderedDict()
            lane.add_user(user)
            lane.weight += user.weight
        user.lanes[lane][entry] = None
        lane.entries[entry] = None

    def remove(self, entry: QueueEntry) -> None:
        """Remove a task from anywhere in its lane."""
        lane = self.lanes[entry.lane_key]
        user = self._users[entry.priority, entry.user]
        del user.lanes[lane][entry]
        del lane.entries[entry]
        if not user.lanes[lane]:
            del user.lanes[lane]
            del lane.users[user.place]
            lane.weight -= user.weight
        if not user.lanes:
            del self._users[entry.priority, entry.user]
        if not lane.entries:
            del self.lanes[lane.key]

    def move_to_front(self, entry: QueueEntry) -> None:
        """Make a task the head of its lane."""
        lane = self.lanes[entry.lane_key]
        user = self._users[entry.priority, entry.user]
        user.lanes[lane].move_to_end(entry, last=False)
        lane.entries.move_to_end(entry, last=False)
        # The negative tick also puts it ahead of the users who were moved to the front before.
        _move(user, Place(claims=-1, had_turn=False, tick=-next(self._ticks)))

    def skip_user(self, lane: Lane) -> None:
        """Move a lane's first user to the end of the round robin."""
        _move(lane.first_user, Place(claims=self._claims, had_turn=True, tick=next(self._ticks)))

    def record_claim(self, lane: Lane, now_ms: int) -> None:
        """Count a started task against a lane's first user, and age the overdue lanes behind. Call before `remove`."""
        self._claims += 1
        lane.last_claim = self._claims
        lane.passed_over = 0

        lane.first_user.claims += 1
        while True:  # A user with a weight below 1 may still owe turns from earlier rounds, and is then skipped too.
            user = lane.first_user
            weight = self._user_weight(user.name)
            if user.claims < weight:
                break
            user.claims -= weight
            self.skip_user(lane)

        if lane.priority != TASK_PRIORITY_P0:
            for other in self.lanes.values():
                if other.priority > lane.priority and other.is_overdue(now_ms):
                    other.passed_over += 1
                    other.passed_by = lane.priority


def _move(user: _User, place: Place) -> None:
    previous = user.place
    user.place = place
    for lane in user.lanes:
        del lane.users[previous]
        lane.add_user(user)
