"""Predict which tasks start next, so that their owners can store their claims while the slots are busy. No I/O.

A quick task holds its slot mostly while its claim is being committed. A *claim ahead* (../owner/attempts/ahead.py) lets
the next task start as soon as the slot is free.

Invariant: a claim ahead reserves nothing. Its task stays READY, and the pool chooses tasks and instances as if it did
not exist. A wrong prediction therefore costs one write, and changes no order and no limit.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice

from worker_agent.tasks.dispatcher.credit import EventRate
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.limits import SlotLimits
from worker_agent.tasks.dispatcher.queues import Lane, ReadyQueues
from worker_agent.tasks.dispatcher.routing import Routing

QUICK_S = 0.25
"""An attempt is quick if it ends within this time. As many tasks are claimed ahead as quick ones have ended in it."""
CLAIMS_MIN = 4
"""With fewer quick attempts in QUICK_S, the slots lose little time to commits."""
CLAIMS_MAX = 32
"""At 1,000 starts a second these last for 32 ms, which covers the group commit of the next ones."""
INSTANCES_MAX = 8
"""A claim ahead lists every instance that may get the task, and a new owner asks them one after the other.

A larger pool has enough slots to wait for its commits side by side.
"""


class Lookahead:
    """Chooses the ready tasks of one pool that are claimed ahead."""

    def __init__(self, *, ready: ReadyQueues, routing: Routing, limits: SlotLimits) -> None:
        self._ready = ready
        self._routing = routing
        self._limits = limits
        self._quick_ends = EventRate(QUICK_S)
        self.size = 0
        """How many of the next tasks should have a claim ahead, as of the last attempt's end."""
        self.is_due = False
        """Whether `claim` must run."""

    def on_end(self, *, duration_ms: int, now_s: float) -> None:
        """Update `size` and `is_due` at the end of an attempt, which counts only if other tasks wait."""
        if not self._ready.lanes:
            self.size = 0
            self.is_due = False
            return
        if duration_ms < 1000 * QUICK_S:
            self._quick_ends.add(now_s)
        count = round(QUICK_S * self._quick_ends.per_s(now_s))
        instances = self._routing.connected()
        # The tasks of an elastic pool wait for CPU time, and the additional write would only use more.
        has_few_slots = not instances.unpaced_slots_max and len(instances.offers) <= INSTANCES_MAX
        self.size = min(count, CLAIMS_MAX) if has_few_slots and count >= CLAIMS_MIN else 0
        self.is_due = self.size > 0

    def claim(self) -> None:
        """Have the owners claim the next `size` tasks of the most urgent class that waits for slots."""
        self.is_due = False
        lanes = [lane for lane in self._ready.lanes.values() if not self._limits.hold_reason(lane.head)]
        if not lanes:
            return
        priority = min(lane.priority for lane in lanes)
        most_urgent = [lane for lane in lanes if lane.priority == priority]
        for lane in most_urgent:
            for entry in _next_tasks(lane, math.ceil(self.size / len(most_urgent))):
                if entry.may_claim_ahead:
                    entry.may_claim_ahead = False
                    entry.owner.claim_ahead(entry)


def _next_tasks(lane: Lane, count: int) -> Iterator[QueueEntry]:
    """Yield about `count` tasks that a lane is likely to start next: the first ones of its next users."""
    # A user who has had a turn is added again, so the dictionary is nearly in the order of the round robin.
    users = list(islice(lane.users.values(), count))
    for user in users:
        yield from islice(user.lanes[lane], math.ceil(count / len(users)))
