"""Allocate the slots of one pool of an instance among the dispatchers. No I/O.

Invariant: the instance alone decides, and accepts a task only for a slot that is free and not allotted to another
dispatcher.

While slots are free, it accepts what dispatchers offer. When the pool is full, they announce their demand, and each
freed slot is *allotted* to the most urgent demand. Ties are broken at random, weighted by the number of waiting users.
That dispatcher then chooses the task. This is Sparrow's late binding (Ousterhout et al. 2013).

An allotment lasts as long as its demand, and a demand expires unless it is renewed, so a frozen dispatcher keeps no
slot. A demand that is past its SLA gets one slot in ten ahead of any class but P0.

Tasks are not preempted, so a few users' long tasks could shut everyone else out. A task is *additional* if its user
already has one running, and otherwise a *first* task. The users with additional tasks here get no more once they hold
four fifths of the slots together. The rest is *kept* for first tasks, and allotted by the demand for those.

An elastic pool's slots bound its memory only roughly, so P0 need not wait for one: it has a few *extra* slots. Other
classes stop when `slots` are in use, P0's included, so the extra ones open again however many P0 tasks run.

A lower priority number is more urgent, and 0 stands for no demand.
"""

from __future__ import annotations

from collections.abc import Hashable
from random import Random

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_UNSPECIFIED
from coordinator.api.v1.dispatch_pb2 import PoolDemand, TaskAssignment
from coordinator.fleet.tasks.model import Priority

DEMAND_S = 2.0
"""How long a dispatcher's request for slots lasts unless renewed. It is twice the longest renewal interval."""
AGEING_ALLOTMENTS = 9
"""How many slots go to more urgent classes before one goes to a dispatcher whose tasks are past their SLA."""
SLOTS_PER_KEPT_SLOT = 5
EXTRA_P0_SLOTS = 10
WEIGHT_MIN = 0.01
"""The minimum weight of a dispatcher in the random draw for a slot, in case it reports no waiting users."""


class FreeSlots(Struct, frozen=True):
    """How many more tasks a pool would accept."""

    total: int
    """The number of free slots for P0, with the extra ones."""
    unreserved: int
    """The number of free slots that are not reserved for P0."""
    additional: int
    """The number of unreserved free slots that are open to users who already have a task running."""

    def for_task(self, priority: int, *, is_additional: bool) -> int:
        """Return how many free slots a task may use. `is_additional` means that its user already has a task running."""
        if priority == P0:
            return self.total
        return self.additional if is_additional else self.unreserved


class Allotment(Struct, frozen=True):
    """The slots that are allotted to one dispatcher, and the class for which it has asked."""

    slots: int = 0
    priority: Priority = TASK_PRIORITY_UNSPECIFIED


class _Bid(Struct, frozen=True):
    """The part of a dispatcher's demand that could use the next slot."""

    priority: int
    weight: float
    is_overdue: bool
    is_for_kept_slot: bool


class _Request(Struct):
    """A dispatcher's demand, and the slots that are allotted to it."""

    demand: PoolDemand
    heard_s: float
    allotted: int = 0
    """The number of slots set aside for this dispatcher that any of its tasks may use."""
    allotted_kept: int = 0
    """The number of slots set aside for this dispatcher that only users without a running task may use."""

    def bid(self, free: FreeSlots) -> _Bid | None:
        """Return this dispatcher's bid for one of the `free` slots, or None if it needs none or may use none."""
        demand = self.demand
        if self.allotted + self.allotted_kept >= max(demand.tasks, demand.first_tasks):
            return None
        if self.allotted < demand.tasks and free.for_task(demand.priority, is_additional=True):
            return _Bid(demand.priority, weight=demand.users, is_overdue=demand.is_overdue, is_for_kept_slot=False)
        if self.allotted_kept < demand.first_tasks and free.unreserved and not free.additional:
            weight = demand.first_tasks
            return _Bid(demand.first_priority, weight=weight, is_overdue=demand.is_overdue, is_for_kept_slot=True)
        return None


class Slots[Dispatcher: Hashable]:
    """The slots of one pool. Call `allot` after any change."""

    def __init__(self, rng: Random) -> None:
        self.slots = 0
        """The pool's total number of slots; 0 while it takes no tasks."""
        self.extra_for_p0 = 0
        """How many P0 tasks the pool takes when all its slots are in use."""
        self.spare: int | None = None
        """How many more tasks the instance's quotas allow, if they limit that."""
        self.busy = 0
        """The slots in use. It can exceed `slots`, because an attempt that ends a wait retakes its slot without
        asking."""
        self._rng = rng
        self._reserved = 0
        """The slots that only P0 may use. The dispatchers announce this number."""
        self._busy_below_p0 = 0
        self._busy_by_user: dict[str, int] = {}
        """By user, the number of slots in use by classes other than P0."""
        self._heavy_users: set[str] = set()
        """The users who got a slot here while they had another task running. Each stays until they hold no slot."""
        self._busy_for_heavy_users = 0
        self._passed_over = 0
        """How many slots have gone to more urgent classes ahead of tasks past their SLA, since those last got one."""
        self._requests: dict[Dispatcher, _Request] = {}
        self._awaiting_provider: set[Hashable] = set()

    @property
    def has_demand(self) -> bool:
        """Whether any dispatcher waits for a slot."""
        return bool(self._requests)

    def used_share(self) -> float:
        """Return the share of the slots in use."""
        return self.busy / self.slots if self.slots else 0.0

    def free_for(self, dispatcher: Dispatcher | None) -> FreeSlots:
        """Return the slots that are free or allotted to a dispatcher. For None, return those allotted to nobody."""
        # Other classes can be over the limit, as in a shortage of memory. They do not take the extra slots.
        busy_in_p0 = self.busy - self._busy_below_p0
        free = self.extra_for_p0 + max(self.slots - self.busy, -busy_in_p0)
        if self.spare is not None:
            free = min(free, self.spare)
        unreserved = self.slots - max(self.busy, self._reserved + self._busy_below_p0)
        additional = self._room_for_additional()
        for other, request in self._requests.items():
            if other != dispatcher:
                free -= request.allotted + request.allotted_kept
                unreserved -= request.allotted_kept
                if request.demand.priority != P0:
                    unreserved -= request.allotted
                    additional -= request.allotted
        unreserved = max(0, min(free, unreserved))
        return FreeSlots(total=max(0, free), unreserved=unreserved, additional=max(0, min(unreserved, additional)))

    def allotment_of(self, dispatcher: Dispatcher) -> Allotment:
        """Return what is allotted to a dispatcher."""
        request = self._requests.get(dispatcher)
        if request is None or not (request.allotted or request.allotted_kept):
            return Allotment()
        priority = request.demand.priority if request.allotted else request.demand.first_priority
        return Allotment(slots=request.allotted + request.allotted_kept, priority=priority)

    def _room_for_additional(self) -> int:
        ordinary = self.slots - self._reserved
        return ordinary - ordinary // SLOTS_PER_KEPT_SLOT - self._busy_for_heavy_users

    def accept(self, dispatcher: Dispatcher, task: TaskAssignment) -> bool:
        """Occupy a slot for an offered task, or return False."""
        if not self.free_for(dispatcher).for_task(task.priority, is_additional=task.is_additional):
            return False
        request = self._requests.get(dispatcher)
        if request is not None:
            if request.allotted_kept and not (task.is_additional and request.allotted):
                request.allotted_kept -= 1
            elif request.allotted:
                request.allotted -= 1
        self.occupy(task, 1)
        return True

    def occupy(self, task: TaskAssignment, change: int) -> None:
        """Count a slot as taken by a task (`change` is 1) or as freed (-1), without checking any limit."""
        self.busy += change
        if task.priority == P0:
            return
        self._busy_below_p0 += change

        user = task.user
        held = self._busy_by_user.get(user, 0) + change
        self._busy_by_user[user] = held
        if user in self._heavy_users:
            self._busy_for_heavy_users += change
        elif task.is_additional:  # The user's first task counts from now on too.
            self._heavy_users.add(user)
            self._busy_for_heavy_users += held
        if not held:
            del self._busy_by_user[user]
            self._heavy_users.discard(user)

    def admit_provider_wait(self, attempt: Hashable) -> bool:
        """Return whether an attempt may keep its slot while it waits for a provider, and if so, count it."""
        if len(self._awaiting_provider) < max(1, self.slots // 2):
            self._awaiting_provider.add(attempt)
        return attempt in self._awaiting_provider

    def end_provider_wait(self, attempt: Hashable) -> None:
        """Stop counting an attempt among those that wait for a provider."""
        self._awaiting_provider.discard(attempt)

    def set_demand(self, dispatcher: Dispatcher, demand: PoolDemand, now_s: float) -> None:
        """Replace a dispatcher's request for slots.

        It loses its allotted slots if the new demand is less urgent, and any that it no longer needs.
        """
        self._reserved = demand.reserved_slots
        old = self._requests.pop(dispatcher, None)
        if not demand.priority or not demand.tasks:
            return
        request = _Request(demand, heard_s=now_s)
        if old is not None and demand.priority <= old.demand.priority:
            request.allotted = min(old.allotted, demand.tasks)
        if old is not None and demand.first_priority <= old.demand.first_priority:
            request.allotted_kept = min(old.allotted_kept, demand.first_tasks)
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
        if self._requests:
            self._take_back_excess()
        while self._requests:
            free = self.free_for(None)
            if not free.total:
                break
            bids = {}
            for dispatcher, request in self._requests.items():
                bid = request.bid(free)
                if bid:
                    bids[dispatcher] = bid
            if not bids:
                break
            winner = self._choose(bids)
            if bids[winner].is_for_kept_slot:
                self._requests[winner].allotted_kept += 1
            else:
                self._requests[winner].allotted += 1
            chosen.append(winner)
        return chosen

    def _take_back_excess(self) -> None:
        """Take back the allotments that additional tasks may no longer use, as after such a task has ended a wait.

        Their dispatcher would otherwise hold on to a kept slot for as long as it has demand.
        """
        room = max(0, self._room_for_additional())
        for request in self._requests.values():
            if request.demand.priority != P0:
                request.allotted = min(request.allotted, room)
                room -= request.allotted

    def _choose(self, bids: dict[Dispatcher, _Bid]) -> Dispatcher:
        most_urgent = min(bid.priority for bid in bids.values())
        rivals = [each for each, bid in bids.items() if bid.priority == most_urgent]
        overdue = [each for each, bid in bids.items() if bid.priority > most_urgent and bid.is_overdue]
        if overdue and most_urgent != P0:
            if self._passed_over < AGEING_ALLOTMENTS:
                self._passed_over += 1
            else:
                self._passed_over = 0
                rivals = overdue
        weights = [max(bids[each].weight, WEIGHT_MIN) for each in rivals]
        return self._rng.choices(rivals, weights)[0]
