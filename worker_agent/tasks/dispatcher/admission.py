"""Admission control: store a turn that somebody waits for only when it can start. No I/O. See ../load/README.md.

Until then the turn waits in memory (waiting_turns.py), and if that takes too long, it is refused. An admitted turn has
a start set aside for it, and goes first in its class, so it does not wait for the pacer a second time.

Invariant: a turn is refused here only if it has waited in vain.
"""

from __future__ import annotations

import math
from collections import defaultdict

from cachetools import TTLCache
from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P4 as P4
from coordinator.common.model.errors import TooBusy
from coordinator.fleet.tasks.model import BUSY_MESSAGE, RETRY_AFTER_S_MAX, RETRY_AFTER_S_MIN, Priority
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.limits import SlotLimits
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.dispatcher.pacing import StartPacer
from worker_agent.tasks.dispatcher.queues import Lane, ReadyQueues, Tier
from worker_agent.tasks.dispatcher.waiting_turns import OVERLOAD_S, Ticket, WaitingTurns

DELAYED_S = 0.05
"""A turn that has waited this many seconds for admission counts as delayed, and other work then slows down.

Idle event loops renew the credit for starts sooner, so a longer wait means that they are busy.
"""
RETRIES_S = 5.0
"""All refusals of one user within this many seconds count as one refused turn in the metrics."""
REFUSED_USERS_MAX = 10_000
FLOOD_PAUSE_S = 1.0
"""Seconds for which a flood of extra turns (`Ticket.is_extra`) is not admitted after an ordinary turn was delayed."""
CHILDREN_FIRST_MAX = 20
"""The queued children of an admitted turn go before new turns while their user has at most this many in the lane.

A turn with more queued children has started a batch job, which must not shut new turns out.
"""
TURNS_PER_STORED_TASK = 3
"""How many new turns of a class are admitted before an already stored task of that class goes next.

New turns get the larger share because they would be refused, whereas a stored task can wait.
"""


class _QueueKey(Struct, frozen=True):
    """Identifies a queue of turns that wait for admission: by handler name, priority class and `is_extra`."""

    name: str
    priority: Priority
    is_extra: bool
    """Whether the queue is for turns whose user already had another turn waiting when they arrived."""


class AdmissionControl:
    """Decides when the turns of one pool may be stored. Call `leave` for every ticket that `enter` returns.

    A new turn is described by the entry that it will have once it is admitted and stored.
    """

    def __init__(
        self, context: PoolContext, *, pacer: StartPacer, ready: ReadyQueues, limits: SlotLimits, meter: LoadMeter
    ) -> None:
        self._clock = context.clock
        self._rng = context.rng
        self._foreground = context.foreground
        self._pacer = pacer
        self._ready = ready
        self._limits = limits
        self._meter = meter
        self.waiting_count = 0
        self._waiting = defaultdict[_QueueKey, WaitingTurns](WaitingTurns)
        self._unstored: set[Ticket] = set()
        """The tickets of turns that are admitted, but not yet stored and queued. One start is set aside for each."""
        self._turns_since_stored_task = 0
        self._refused_s = -math.inf
        self._refused_users = TTLCache[str, bool](REFUSED_USERS_MAX, RETRIES_S, timer=self._clock.monotonic)

    @property
    def refuses_turns(self) -> bool:
        """Whether a turn was refused within OVERLOAD_S. The extra turns of a user who floods do not count."""
        return self._clock.monotonic() < self._refused_s + OVERLOAD_S

    # For the turn's owner

    def is_idle(self) -> bool:
        """Return whether a new turn would start at once, so that it needs no ticket."""
        has_rivals = self.waiting_count or self._unstored or self._ready.lanes
        return not has_rivals and self._pacer.is_idle()

    def enter(self, entry: QueueEntry) -> Ticket | None:
        """Return a ticket for a new turn, which is either admitted at once or queued for admission.

        Return None if admission control does not apply: the turn is not paced, or `SlotLimits` holds it back anyway.
        """
        is_extra = self._has_waiting_turn(entry)
        queue = self._queue_of(entry, is_extra=is_extra)
        starts = self._count_starts(entry, queue)
        if starts == math.inf or self._limits.hold_reason(entry):
            return None
        ticket = Ticket(entry=entry, arrived_s=self._clock.monotonic(), is_extra=is_extra)
        has_rivals = self.waiting_count or not all(key.is_admitted for key in self._ready.lanes)
        if not has_rivals and self._count_ahead(entry) < starts:
            queue.count_passing(ticket.arrived_s)
            self._admit(ticket)
        else:
            queue.add(ticket)
            self.waiting_count += 1
        return ticket

    def count_refusal(self, entry: QueueEntry) -> None:
        """Count a turn as demand that was refused, here or by its router."""
        if entry.user not in self._refused_users:
            self._meter.on_refused(entry)
            if entry.user:  # Callers without a user cannot be told apart.
                self._refused_users[entry.user] = True

    def refuse(self, ticket: Ticket) -> None:
        """Refuse a waiting turn."""
        self._queue_of(ticket.entry, is_extra=ticket.is_extra).remove(ticket)
        self.waiting_count -= 1
        ticket.refusal = self._record_refusal(ticket.entry, is_extra=ticket.is_extra)
        ticket.on_decided()

    def leave(self, ticket: Ticket) -> None:
        """Forget a turn, because it is stored now, its caller is being refused, or its caller has gone."""
        if ticket.is_admitted:
            self._unstored.remove(ticket)
        elif ticket.refusal is None:
            self._queue_of(ticket.entry, is_extra=ticket.is_extra).remove(ticket)
            self.waiting_count -= 1

    # For the pool

    def may_start(self, entry: QueueEntry) -> bool:
        """Return whether the pacer lets a stored task start now, without using a start promised to an admitted turn."""
        if not self._unstored and self._pacer.is_idle():
            return True
        set_aside = 0 if entry.is_admitted else len(self._unstored)
        return self._pacer.count_starts(entry, set_aside=set_aside) > 0

    def on_start(self, entry: QueueEntry) -> None:
        """Note that a task has been claimed."""
        if not entry.is_admitted and entry.priority != P0:
            self._turns_since_stored_task = 0
        entry.is_admitted = False  # Any later attempt is stored work like the rest.

    def admit_turns(self, now_s: float, *, before: Lane | None = None) -> None:
        """Admit as many turns as can start. With `before`, only those that go before the head of that lane."""
        queues = {key: queue for key, queue in self._waiting.items() if queue.tickets}
        while queues:
            key = min(queues, key=lambda each: (each.priority, each.is_extra, queues[each].admitted_s))
            if before and not self._goes_before(key.priority, before):
                return
            ticket = None if self._must_yield(key, now_s) else self._next_of(queues[key], now_s)
            if ticket is None:
                del queues[key]
                continue
            queues[key].remove_admitted(ticket, now_s)
            self.waiting_count -= 1
            self._admit(ticket)

    def check_waits(self, now_s: float) -> None:
        """Refuse the turns that have waited too long, and record delayed turns so that other work slows down."""
        for key, queue in self._waiting.items():
            if queue.tickets and key.priority < P4 and now_s >= queue.oldest.arrived_s + DELAYED_S:
                self._foreground.delayed_s[queue.oldest.entry.pool] = now_s
            while queue.expires_s <= now_s:
                queue.note_overload(now_s)
                self.refuse(queue.oldest)

    @property
    def expires_s(self) -> float:
        """The monotonic time at which the next waiting turn times out and `check_waits` must run, or infinity."""
        return min((queue.expires_s for queue in self._waiting.values()), default=math.inf)

    # Decisions

    def _queue_of(self, entry: QueueEntry, *, is_extra: bool) -> WaitingTurns:
        return self._waiting[_QueueKey(entry.name, entry.priority, is_extra)]

    def _has_waiting_turn(self, entry: QueueEntry) -> bool:
        """Return whether the user of a new turn has another one waiting."""
        first_turns = self._queue_of(entry, is_extra=False)
        extra_turns = self._queue_of(entry, is_extra=True)
        return first_turns.has_user(entry.user) or extra_turns.has_user(entry.user)

    def _goes_before(self, priority: Priority, lane: Lane) -> bool:
        """Return whether a new turn goes before the head of a lane."""
        rank = lane.rank()
        if priority != rank.priority:
            return priority < rank.priority
        if rank.tier is not Tier.ORDINARY:
            return False
        # Turns that have been accepted could otherwise wait for their children for as long as new turns arrive.
        if lane.head.serves_turn and len(lane.first_user.lanes[lane]) <= CHILDREN_FIRST_MAX:
            return False
        return self._turns_since_stored_task < TURNS_PER_STORED_TASK

    def _must_yield(self, key: _QueueKey, now_s: float) -> bool:
        """Return whether an overloaded queue of extra turns must pause, because an ordinary turn was just delayed."""
        if not key.is_extra or not self._waiting[key].is_overloaded(now_s):
            return False
        first_turns = self._waiting[_QueueKey(key.name, key.priority, is_extra=False)]
        return now_s < first_turns.delayed_s + FLOOD_PAUSE_S

    def _next_of(self, queue: WaitingTurns, now_s: float) -> Ticket | None:
        """Return the next ticket of a queue that the pacer has room to start, or None."""
        if not queue.tickets:
            return None
        starts = self._count_starts(queue.oldest.entry, queue)
        for ticket in queue.in_order(now_s):
            if self._count_ahead(ticket.entry) < starts:
                return ticket
            if not self._limits.is_additional(ticket.entry):  # No other user has fewer turns ahead.
                break
        return None

    def _count_starts(self, entry: QueueEntry, queue: WaitingTurns) -> float:
        """Return how many turns like this one may start now. It is infinite if all are to be stored.

        Without a usable instance nothing is paced, so that turns queue while a pool starts from zero. But an overloaded
        pool whose instances miss their checks keeps refusing, or its backlog would overwhelm them when they return.
        """
        starts = self._pacer.count_starts(entry)
        has_refused = queue.is_overloaded(self._clock.monotonic()) or entry.user in self._refused_users
        if starts == math.inf and has_refused and not self._pacer.has_instance(entry):
            return 0
        return starts

    def _count_ahead(self, entry: QueueEntry) -> int:
        """Return how many admitted turns must start before a new one. In a full pool, they wait for slots."""
        count = len(self._unstored)
        lane = self._ready.lanes.get(entry.lane_key)
        if lane is None:
            return count
        if self._limits.is_additional(entry):
            return count + lane.size
        # Slots are kept for users who have nothing running, so such a user does not wait behind the others.
        for user in lane.users.values():
            tasks = user.lanes[lane]
            if not self._limits.is_additional(next(iter(tasks))):
                count += len(tasks)
        return count

    def _admit(self, ticket: Ticket) -> None:
        self._unstored.add(ticket)
        self._turns_since_stored_task += 1
        ticket.is_admitted = True
        ticket.on_decided()

    def _record_refusal(self, entry: QueueEntry, *, is_extra: bool) -> TooBusy:
        """Count a refused turn as demand, and return its error."""
        self._pacer.on_overload()
        if not is_extra:  # One user's flood is no reason to hurry the moves of shards.
            self._refused_s = self._clock.monotonic()
        self.count_refusal(entry)
        # The jitter is added here, so that clients which only obey Retry-After do not return together either.
        retry_after_s = self._rng.uniform(RETRY_AFTER_S_MIN, RETRY_AFTER_S_MAX)
        return TooBusy(BUSY_MESSAGE, retry_after_s, is_user_limit=is_extra or self._limits.is_additional(entry))
