"""Allocate the slots of one pool of an instance among the dispatchers. Pure.

The instance alone decides. While slots are free, it accepts what dispatchers offer. When the pool is full, they
announce their demand, and each freed slot is *allotted* to the most urgent demand. Ties are broken at random, weighted
by the number of waiting users. That dispatcher then chooses the task. This is Sparrow's late binding (Ousterhout et al.
2013).

An allotment lasts as long as its demand, and a demand expires unless it is renewed, so a frozen dispatcher keeps no
slot. A demand that is past its SLA gets one slot in ten ahead of any class but P0.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from random import Random

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.dispatch_pb2 import PoolDemand

DEMAND_S = 1.5
"""A demand expires after this long, which is three times the period at which dispatchers renew it."""
AGEING_ALLOTMENTS = 9
SHARED_S = 600.0


class Slots:
    """The slots of one pool. Any hashable can identify a dispatcher. Call `allot` after any change."""

    def __init__(self, rng: Random) -> None:
        self.slots = 0
        """0 while the pool takes no tasks."""
        self.spare: int | None = None
        """How many more tasks the instance's quotas allow, if they limit that."""
        self.busy = 0
        """The slots in use. It can exceed `slots`, because an attempt that ends a wait retakes its slot without
        asking."""
        self._awaiting_provider: set[Hashable] = set()
        self._rng = rng
        self._reserved = self._ordinary = self._passed_over = 0
        self._demands: dict[Hashable, tuple[PoolDemand, float]] = {}
        self._allotted = Counter[Hashable]()
        self._users = [("", -SHARED_S * 2)] * 2
        """The last two users whose tasks it accepted, and when."""

    @property
    def has_demand(self) -> bool:
        """Whether any dispatcher waits for a slot."""
        return bool(self._demands)

    def free_for(self, dispatcher: Hashable) -> tuple[int, int]:
        """Return how many tasks of a dispatcher it would accept, and how many that are not P0."""
        free = self.slots - self.busy if self.spare is None else min(self.slots - self.busy, self.spare)
        unreserved = self.slots - self._reserved - self._ordinary
        for other, count in self._allotted.items():
            if other != dispatcher:
                free -= count
                unreserved -= count if self._demands[other][0].priority != P0 else 0
        return max(0, free), max(0, min(free, unreserved))

    def is_shared(self, now_s: float) -> bool:
        """Return whether it has run tasks of several users lately."""
        return now_s < self._users[0][1] + SHARED_S

    def accept(self, dispatcher: Hashable, priority: int, user: str, now_s: float) -> bool:
        """Occupy a slot for an offered task, or return False."""
        if not self.free_for(dispatcher)[priority != P0]:
            return False
        if self._allotted[dispatcher]:
            self._allotted[dispatcher] -= 1
        self._users = [self._users[self._users[1][0] != user], (user, now_s)]
        self.occupy(priority, 1)
        return True

    def occupy(self, priority: int, change: int) -> None:
        """Count an attempt that takes a slot without asking, or with -1 one that gives its slot up."""
        self.busy += change
        self._ordinary += change if priority != P0 else 0

    def admit_provider_wait(self, attempt: Hashable) -> bool:
        """Return whether an attempt may keep its slot while it waits for a provider, and if so, count it."""
        if len(self._awaiting_provider) < max(1, self.slots // 2):
            self._awaiting_provider.add(attempt)
        return attempt in self._awaiting_provider

    def end_provider_wait(self, attempt: Hashable) -> None:
        """Stop counting an attempt among those that wait for a provider."""
        self._awaiting_provider.discard(attempt)

    def set_demand(self, dispatcher: Hashable, demand: PoolDemand, now_s: float) -> None:
        """Replace a dispatcher's demand. Its allotments go back if it is less urgent now, or needs fewer."""
        old, count = self._demands.get(dispatcher), self._allotted[dispatcher]
        self._reserved = demand.reserved_slots
        self.drop(dispatcher)
        if demand.priority and demand.tasks:
            self._demands[dispatcher] = demand, now_s
            self._allotted[dispatcher] = min(count, demand.tasks) if old and old[0].priority >= demand.priority else 0

    def drop(self, dispatcher: Hashable) -> None:
        """Forget a dispatcher's demand and allotments."""
        self._demands.pop(dispatcher, None)
        self._allotted.pop(dispatcher, None)

    def allot(self, now_s: float) -> list[Hashable]:
        """Allot the free slots to the dispatchers with demand, and return the dispatcher of each new allotment."""
        for dispatcher in [each for each, (_, heard_s) in self._demands.items() if now_s >= heard_s + DEMAND_S]:
            self.drop(dispatcher)
        chosen: list[Hashable] = []
        while self._demands:
            free = self.free_for(None)
            wanted = {
                each: demand
                for each, (demand, _) in self._demands.items()
                if free[demand.priority != P0] and self._allotted[each] < demand.tasks
            }
            if not wanted:
                break
            chosen.append(dispatcher := self._choose(wanted))
            self._allotted[dispatcher] += 1
        return chosen

    def _choose(self, wanted: dict[Hashable, PoolDemand]) -> Hashable:
        first = min(each.priority for each in wanted.values())
        rivals = [name for name, each in wanted.items() if each.priority == first]
        if first != P0 and (
            overdue := [name for name, each in wanted.items() if each.priority > first and each.is_overdue]
        ):
            self._passed_over = (self._passed_over + 1) % (AGEING_ALLOTMENTS + 1)
            rivals = rivals if self._passed_over else overdue
        return self._rng.choices(rivals, [max(wanted[each].users, 0.01) for each in rivals])[0]
