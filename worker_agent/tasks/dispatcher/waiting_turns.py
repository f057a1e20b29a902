"""Load shedding: the order of the turns that wait in memory for admission, and when they are refused. No I/O.

Users take turns, and one user's turns keep their order. If not all can be admitted in time, the user who came last goes
first: some are then served promptly, instead of all late. This is the adaptive LIFO queue with a controlled delay of
Maurer, "Fail at Scale" (2015).

    state           when                                        next turn   longest wait
    normal                                                      oldest      BURST_WAIT_S
    falling behind  it grows, and the oldest turn is late       newest      BURST_WAIT_S
    overloaded      that has lasted, or a turn was just refused newest      OVERLOAD_WAIT_S

Invariant: no turn waits for longer than BURST_WAIT_S.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass

from coordinator.common.model.errors import TooBusy
from worker_agent.tasks.dispatcher.credit import EventRate
from worker_agent.tasks.dispatcher.entries import QueueEntry

BURST_WAIT_S = 5.0
"""The longest wait for admission, in seconds, while the queue is not overloaded.

A burst or a stall that is over within this time causes no refusal.
"""
OVERLOAD_WAIT_S = 0.7
OVERLOAD_S = 3.0
"""Seconds for which a queue counts as overloaded after a refusal, so that turns wait at most OVERLOAD_WAIT_S."""
GROWTH_FACTOR = 1.3
"""A queue counts as growing if more than this many turns arrive for each one that is admitted."""
BURST_TURNS = 64
SHORT_QUEUE_TURNS = 10
BEHIND_S_MAX = 1.0
"""Seconds for which a queue of more than SHORT_QUEUE_TURNS may fall behind before it counts as overloaded.

It is overloaded at once if it falls behind with over BURST_TURNS more turns than it admits in OVERLOAD_WAIT_S.
"""
SHORT_WAIT_S = 0.25


@dataclass(eq=False, kw_only=True, slots=True)
class Ticket:
    """A turn's request for admission, and the decision on it. The caller is waiting, and the turn is not stored yet."""

    entry: QueueEntry
    arrived_s: float
    on_decided: Callable[[], None] = lambda: None
    is_extra: bool = False
    """Whether its user had another turn waiting. Such turns have a queue of their own, which goes last in its class. So
    a user who floods overloads only that queue."""
    is_admitted: bool = False
    refusal: TooBusy | None = None

    @property
    def sender(self) -> Hashable:
        """The key by which turns are grouped for fairness: the user, or the ticket itself for a turn without a user."""
        return self.entry.user or self


class WaitingTurns:
    """A queue of the turns of one handler and class that wait for admission."""

    def __init__(self) -> None:
        self.tickets: OrderedDict[Ticket, None] = OrderedDict()
        """The waiting turns as an ordered set, oldest first."""
        self.admitted_s = -math.inf
        """The monotonic time at which a waiting turn was last admitted."""
        self.delayed_s = -math.inf
        """The monotonic time at which a turn was last admitted after waiting for more than SHORT_WAIT_S."""
        self._behind_since_s = math.inf
        self._overloaded_until_s = -math.inf
        self._by_user: OrderedDict[Hashable, OrderedDict[Ticket, None]] = OrderedDict()
        """The waiting turns by `Ticket.sender`. The user who arrived last is at the end."""
        self._arrivals = EventRate(window_s=1.0)
        self._admissions = EventRate(window_s=1.0)

    @property
    def oldest(self) -> Ticket:
        """The turn that has waited for longest."""
        return next(iter(self.tickets))

    @property
    def expires_s(self) -> float:
        """When the oldest turn is to be refused."""
        if not self.tickets:
            return math.inf
        arrived_s = self.oldest.arrived_s
        wait_s = OVERLOAD_WAIT_S if self.is_overloaded(arrived_s) else BURST_WAIT_S
        return arrived_s + wait_s

    def add(self, ticket: Ticket) -> None:
        """Append a turn to those of its user."""
        self.tickets[ticket] = None
        self._arrivals.add(ticket.arrived_s)
        self._by_user.setdefault(ticket.sender, OrderedDict())[ticket] = None
        now_s = ticket.arrived_s
        is_long = len(self.tickets) > BURST_TURNS + self._admissions.per_s(now_s) * OVERLOAD_WAIT_S
        if is_long and self._is_falling_behind(now_s):
            self.note_overload(now_s)

    def remove(self, ticket: Ticket) -> None:
        """Remove a turn from any position in the queue."""
        user = ticket.sender
        del self.tickets[ticket]
        del self._by_user[user][ticket]
        if not self._by_user[user]:
            del self._by_user[user]
        if not self.tickets:
            self._behind_since_s = math.inf

    def in_order(self, now_s: float) -> Iterator[Ticket]:
        """Yield each user's first turn, beginning with the one that goes next."""
        queues = self._by_user.values()
        for tickets in reversed(queues) if self._takes_newest(now_s) else queues:
            yield next(iter(tickets))

    def remove_admitted(self, ticket: Ticket, now_s: float) -> None:
        """Remove a turn that is admitted. Its user's other turns then go last."""
        self._follow_backlog(now_s)
        self._by_user.move_to_end(ticket.sender, last=not self._takes_newest(now_s))
        self.remove(ticket)
        self._admissions.add(now_s)
        self.admitted_s = now_s
        if now_s > ticket.arrived_s + SHORT_WAIT_S:
            self.delayed_s = now_s

    def count_passing(self, now_s: float) -> None:
        """Count a turn that is admitted without waiting."""
        self._arrivals.add(now_s)
        self._admissions.add(now_s)

    def note_overload(self, now_s: float) -> None:
        """Mark the queue as overloaded for OVERLOAD_S, so that turns are refused sooner and the newest go first."""
        self._overloaded_until_s = now_s + OVERLOAD_S

    def has_user(self, user: str) -> bool:
        """Return whether a user has a turn here."""
        return user in self._by_user

    def is_overloaded(self, at_s: float) -> bool:
        """Return whether an overload was noted less than OVERLOAD_S before `at_s`, or at any time after it."""
        return at_s < self._overloaded_until_s

    def _follow_backlog(self, now_s: float) -> None:
        """Mark the queue as overloaded if it is not short, and has been falling behind for BEHIND_S_MAX.

        This runs only when a turn is admitted, so that a stall, which admits none, is not taken for an overload.
        """
        if not self._is_falling_behind(now_s):
            self._behind_since_s = math.inf
            return
        self._behind_since_s = min(self._behind_since_s, now_s)
        if now_s >= self._behind_since_s + BEHIND_S_MAX and len(self.tickets) > SHORT_QUEUE_TURNS:
            self.note_overload(now_s)

    def _takes_newest(self, now_s: float) -> bool:
        return self.is_overloaded(now_s) or self._is_falling_behind(now_s)

    def _is_falling_behind(self, now_s: float) -> bool:
        # Callers who each wait for their answer make a queue that may be long, but does not grow. None must starve.
        is_growing = self._arrivals.per_s(now_s) > GROWTH_FACTOR * self._admissions.per_s(now_s)
        return is_growing and now_s > self.oldest.arrived_s + OVERLOAD_WAIT_S
