"""Allocate the slots of one pool of an instance among the dispatchers. Pure.

Invariant: the instance alone decides, and accepts a task only for a slot that is free and not allotted to another
dispatcher.

While slots are free, it accepts what dispatchers offer. When the pool is full, they announce their demand, and each
freed slot is *allotted* to the most urgent demand. Ties are broken at random, weighted by the number of waiting users.
That dispatcher then chooses the task. This is Sparrow's late binding (Ousterhout et al. 2013).

An allotment lasts as long as its demand, and a demand expires unless it is renewed, so a frozen dispatcher keeps no
slot. A demand that is past its SLA gets one slot in ten ahead of any class but P0.

A lower priority number is more urgent, and 0 stands for no demand.
"""

from __future__ import annotations

from collections.abc import Hashable
from random import Random
from typing import Generic, TypeVar

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.dispatch_pb2 import PoolDemand
from worker_agent.tasks.recent_users import RecentUsers

DEMAND_S = 1.5
"""A demand expires after this long, which is three times the period at which dispatchers renew it."""
AGEING_ALLOTMENTS = 9
"""An overdue demand gets a slot after more urgent ones have got this many."""
WEIGHT_MIN = 0.01
"""Keeps the random choice possible when a demand counts no users."""

Dispatcher = TypeVar("Dispatcher", bound=Hashable)


class FreeSlots(Struct, frozen=True):
    """How many more tasks a pool would accept."""

    total: int
    unreserved: int
    """Those that are not reserved for P0."""

    def for_class(self, priority: int) -> int:
        """Return how many a class may use."""
        return self.total if priority == P0 else self.unreserved


class _Request(Struct):
    """A dispatcher's demand, and the slots that are kept for it."""

    demand: PoolDemand
    heard_s: float
    allotted: int = 0


class Slots(Generic[Dispatcher]):
    """The slots of one pool. Call `allot` after any change."""

    def __init__(self, rng: Random) -> None:
        self.slots = 0
        """0 while the pool takes no tasks."""
        self.spare: int | None = None
        """How many more tasks the instance's quotas allow, if they limit that."""
        self.busy = 0
        """The slots in use. It can exceed `slots`, because an attempt that ends a wait retakes its slot without
        asking."""
        self.recent_users = RecentUsers()
        self._rng = rng
        self._reserved = 0
        """The slots that only P0 may use. The dispatchers announce this number."""
        self._busy_below_p0 = 0
        self._passed_over = 0
        """The allotments that have gone past an overdue demand since one last got a slot."""
        self._requests: dict[Dispatcher, _Request] = {}
        self._awaiting_provider: set[Hashable] = set()

    @property
    def has_demand(self) -> bool:
        """Whether any dispatcher waits for a slot."""
        return bool(self._requests)

    def free_for(self, dispatcher: Dispatcher | None) -> FreeSlots:
        """Return the slots that are free or allotted to a dispatcher. For None, return those allotted to nobody."""
        free = self.slots - self.busy
        if self.spare is not None:
            free = min(free, self.spare)
        unreserved = self.slots - self._reserved - self._busy_below_p0
        for other, request in self._requests.items():
            if other != dispatcher:
                free -= request.allotted
                if request.demand.priority != P0:
                    unreserved -= request.allotted
        return FreeSlots(total=max(0, free), unreserved=max(0, min(free, unreserved)))

    def accept(self, dispatcher: Dispatcher, *, priority: int, user: str, now_s: float) -> bool:
        """Occupy a slot for an offered task, or return False."""
        if not self.free_for(dispatcher).for_class(priority):
            return False
        request = self._requests.get(dispatcher)
        if request is not None and request.allotted:
            request.allotted -= 1
        self.recent_users.note(user, now_s)
        self.occupy(priority, 1)
        return True

    def occupy(self, priority: int, change: int) -> None:
        """Count an attempt that takes a slot without asking, or with -1 one that gives its slot up."""
        self.busy += change
        if priority != P0:
            self._busy_below_p0 += change

    def admit_provider_wait(self, attempt: Hashable) -> bool:
        """Return whether an attempt may keep its slot while it waits for a provider, and if so, count it."""
        if len(self._awaiting_provider) < max(1, self.slots // 2):
            self._awaiting_provider.add(attempt)
        return attempt in self._awaiting_provider

    def end_provider_wait(self, attempt: Hashable) -> None:
        """Stop counting an attempt among those that wait for a provider."""
        self._awaiting_provider.discard(attempt)

    def set_demand(self, dispatcher: Dispatcher, demand: PoolDemand, now_s: float) -> None:
        """Replace a dispatcher's demand. Its allotments go back if it is less urgent now, or needs fewer."""
        self._reserved = demand.reserved_slots
        old = self._requests.pop(dispatcher, None)
        if not demand.priority or not demand.tasks:
            return
        request = _Request(demand, heard_s=now_s)
        if old is not None and demand.priority <= old.demand.priority:
            request.allotted = min(old.allotted, demand.tasks)
        self._requests[dispatcher] = request

    def drop(self, dispatcher: Dispatcher) -> None:
        """Forget a dispatcher's demand and allotments."""
        self._requests.pop(dispatcher, None)

    def allot(self, now_s: float) -> list[Dispatcher]:
        """Allot the free slots to the dispatchers with demand, and return the dispatcher of each new allotment."""
        for dispatcher, request in list(self._requests.items()):
            if now_s >= request.heard_s + DEMAND_S:
                self.drop(dispatcher)
        chosen: list[Dispatcher] = []
        while self._requests:
            free = self.free_for(None)
            unmet = {
                dispatcher: request.demand
                for dispatcher, request in self._requests.items()
                if request.allotted < request.demand.tasks and free.for_class(request.demand.priority)
            }
            if not unmet:
                break
            winner = self._choose(unmet)
            self._requests[winner].allotted += 1
            chosen.append(winner)
        return chosen

    def _choose(self, unmet: dict[Dispatcher, PoolDemand]) -> Dispatcher:
        most_urgent = min(demand.priority for demand in unmet.values())
        rivals = [each for each, demand in unmet.items() if demand.priority == most_urgent]
        overdue = [each for each, demand in unmet.items() if demand.priority > most_urgent and demand.is_overdue]
        if overdue and most_urgent != P0:
            if self._passed_over < AGEING_ALLOTMENTS:
                self._passed_over += 1
            else:
                self._passed_over = 0
                rivals = overdue
        weights = [max(unmet[each].users, WEIGHT_MIN) for each in rivals]
        return self._rng.choices(rivals, weights)[0]
