"""Tell instances which tasks wait for their slots, and how many slots they must keep for P0. No I/O.

A *demand* (`PoolDemand`) is a dispatcher's request for slots. An instance answers by *allotting* slots to that
dispatcher. It also *keeps* some slots for *first tasks*, whose users have nothing running.

Invariant: each instance that may run a waiting task has heard of a demand that is at least as urgent.

Nothing else is worth a frame to every instance. One that allots a slot or gets a task hears the exact demand at once,
and so takes back a slot that is no longer needed. The others hear it at the next renewal. A queue that fills and
empties many times a second thus costs no more than one that stays full.

../executor/owners/slots.py decides who gets the next slot. A lower priority number is more urgent, and 0
stands for no demand.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.dispatch_pb2 import PoolDemand
from worker_agent.tasks.dispatcher.groups import OfferGroup
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.dispatcher.queues import Lane
from worker_agent.tasks.dispatcher.routing import Routing

RENEW_S = 0.5
"""How often a demand is announced again, with its current counts, so that it does not expire."""


class _Need(Struct, frozen=True):
    """The part of a lane's demand that is announced without delay to `group`, the instances that may run its tasks."""

    group: OfferGroup
    priority: int
    has_first_tasks: bool


class Announcer:
    """Tells the instances of one pool which tasks wait for their slots."""

    def __init__(self, pool: str, routing: Routing, *, reserved_slots: int) -> None:
        self._pool = pool
        self._routing = routing
        self._reserved_slots = reserved_slots
        self.renew_at_s = math.inf
        """The monotonic time at which `announce` must renew the demand, or infinity if no instance knows of one."""
        self._reserve_group: OfferGroup | None = None
        """The instances among which the slots reserved for P0 were last divided."""
        self._needs: list[_Need] = []
        """The needs that the previous call of `announce` computed, kept to detect a change."""
        self._uninformed: dict[_Need, dict[Offer, None]] = {}
        """For each need announced since the last renewal, the instances that were later sent a less urgent demand.

        A need that is missing here counts as unknown to all instances.
        """

    @property
    def has_demand(self) -> bool:
        """Whether some instance knows of a demand, which must then be renewed or withdrawn."""
        return self.renew_at_s < math.inf

    def announce(self, first_tasks: Mapping[Lane, int], *, now_s: float, now_ms: int) -> None:
        """Send the demand to the instances that must hear it now.

        `first_tasks` has the lanes that would take a slot, each with the number of its tasks that may use a kept one.
        """
        groups = {lane: self._routing.usable_for(lane.head) for lane in first_tasks}
        needs = [_Need(groups[lane], lane.priority, has_first_tasks=count > 0) for lane, count in first_tasks.items()]
        is_renewal = now_s >= self.renew_at_s
        if is_renewal or not self.has_demand:
            self.renew_at_s = math.inf
            self._uninformed = {}
        if is_renewal:
            for offer in self._routing.offers.values():
                offer.note_change()
        involved = self._take_involved(needs)

        for offer in involved | self._take_uninformed(needs):
            waiting = [lane for lane, group in groups.items() if offer in group.offers]
            demand = _demand_for(offer, self._pool, waiting, first_tasks=first_tasks, now_ms=now_ms)
            if is_renewal:
                is_due = bool(demand.priority) or demand != offer.demand
            elif offer in involved and not _can_wait_for_assignment(offer):
                is_due = demand != offer.demand
            else:
                is_due = _asks_for_more(demand, offer.demand)
            if is_due:
                self._send(offer, demand, now_s, is_renewal=is_renewal)

    def _take_involved(self, needs: list[_Need]) -> dict[Offer, None]:
        """Return the instances that must be sent the exact demand, and clear `Routing.changed`.

        They are the instances that have changed and, if the needs have changed, those with an unused allotted slot.
        """
        if self._reserved_slots:
            self._follow_reserve()
        involved = self._routing.changed.copy()
        self._routing.changed.clear()
        if needs != self._needs:
            self._needs = needs
            involved.update(dict.fromkeys(self._routing.connected().tally(Offer.has_unused_allotment).positive))
        return involved

    def _follow_reserve(self) -> None:
        usable = self._routing.usable()
        if usable is self._reserve_group:
            return
        self._reserve_group = usable
        _divide_reserve(usable.offers, self._reserved_slots)
        for offer in usable.offers:
            if offer.reserved_slots != offer.demand.reserved_slots:
                offer.note_change()

    def _take_uninformed(self, needs: list[_Need]) -> dict[Offer, None]:
        """Return the instances that may not know of one of `needs`, and count them as informed from now on."""
        uninformed: dict[Offer, None] = {}
        for need in needs:
            uninformed.update(self._uninformed.get(need, need.group.offers))
            self._uninformed[need] = {}
        return uninformed

    def _send(self, offer: Offer, demand: PoolDemand, now_s: float, *, is_renewal: bool) -> None:
        is_weaker = _asks_for_more(offer.demand, demand)
        if is_weaker:
            for need, uninformed in self._uninformed.items():
                if offer in need.group.offers:
                    uninformed[offer] = None
        if is_renewal and _is_routine(offer, demand):
            offer.instance.renew(demand)
        else:
            offer.instance.announce(demand)
        offer.demand = demand
        if demand.priority:
            self.renew_at_s = min(self.renew_at_s, now_s + RENEW_S)


def _is_routine(offer: Offer, demand: PoolDemand) -> bool:
    """Return whether a renewal asks for the same classes as before, and gives no slot back."""
    old = offer.demand
    has_same_classes = demand.priority == old.priority and demand.first_priority == old.first_priority
    return has_same_classes and demand.reserved_slots == old.reserved_slots and not offer.has_unused_allotment()


def _can_wait_for_assignment(offer: Offer) -> bool:
    """Return whether an instance has no slot to take back, and is about to get a frame that can carry the demand."""
    is_reserve_known = offer.reserved_slots == offer.demand.reserved_slots
    return bool(offer.unsent) and is_reserve_known and offer.free_slots(is_urgent=offer.demand.priority == P0) <= 0


def _asks_for_more(demand: PoolDemand, other: PoolDemand) -> bool:
    """Return whether a demand is more urgent than another, for the ordinary slots or for the kept ones."""
    return _is_more_urgent(demand.priority, other.priority) or _is_more_urgent(
        demand.first_priority, other.first_priority
    )


def _is_more_urgent(priority: int, other: int) -> bool:
    return priority > 0 and (not other or priority < other)


def _demand_for(
    offer: Offer, pool: str, waiting: list[Lane], *, first_tasks: Mapping[Lane, int], now_ms: int
) -> PoolDemand:
    """Return the demand of the lanes that wait for an instance."""
    demand = PoolDemand(pool=pool, reserved_slots=offer.reserved_slots)
    if waiting:
        demand.priority = min(lane.priority for lane in waiting)
        most_urgent = [lane for lane in waiting if lane.priority == demand.priority]
        # Two digits are enough for the instance's weighted random choice, and avoid a new announcement for every task
        # of a long backlog.
        weight = sum(lane.weight for lane in most_urgent)
        demand.users = float(f"{weight:.2g}")
        is_urgent = demand.priority == P0
        if offer.free_slots(is_urgent=is_urgent, is_additional=not is_urgent) > 0:
            tasks = sum(lane.size for lane in most_urgent) + len(offer.unsent)
            demand.tasks = min(tasks, offer.status.slots)
        else:
            # A full instance does not hear of each further task. If several of its slots become free together, they
            # must still not go to a less urgent class. So ask for all, and give back what is left over.
            demand.tasks = offer.status.slots
        demand.is_overdue = any(lane.is_overdue(now_ms) for lane in waiting)
        with_first = [lane for lane in waiting if first_tasks[lane]]
        if with_first:
            demand.first_priority = min(lane.priority for lane in with_first)
            demand.first_tasks = sum(first_tasks[lane] for lane in with_first if lane.priority == demand.first_priority)
    if offer.demand.priority and offer.unsent:
        _keep_allotments(offer, demand)
        _keep_allotments_for_first_tasks(offer, demand)
    return demand


def _keep_allotments(offer: Offer, demand: PoolDemand) -> None:
    """Keep a demand as urgent as it was, for as long as assignments for its allotted slots are unsent.

    The instance takes its allotments back when a demand becomes less urgent, and might then decline those assignments.
    """
    old = offer.demand
    if not demand.priority:
        unsent = len(offer.unsent)
    elif demand.priority > old.priority:
        unsent = sum(claim.entry.priority <= old.priority for claim in offer.unsent)
    else:
        return
    if unsent:
        demand.priority = old.priority
        demand.users = old.users
        demand.tasks = min(old.tasks, unsent)


def _keep_allotments_for_first_tasks(offer: Offer, demand: PoolDemand) -> None:
    """Keep a demand's `first_priority` and `first_tasks` up while assignments for kept slots are unsent.

    The instance would otherwise take those slots back, as in `_keep_allotments`.
    """
    old = offer.demand
    unsent = sum(not claim.is_additional and claim.entry.priority <= old.first_priority for claim in offer.unsent)
    if not unsent:
        return
    if not demand.first_priority or demand.first_priority > old.first_priority:
        demand.first_priority = old.first_priority
        demand.first_tasks = 0
    demand.first_tasks += unsent


def _divide_reserve(offers: Collection[Offer], reserved_slots: int) -> None:
    """Spread a pool's slots for P0 evenly over its instances. Every dispatcher arrives at the same result."""
    dedicated = [offer for offer in offers if offer.status.is_dedicated]
    ordinary = [offer for offer in offers if not offer.status.is_dedicated]
    for offer in dedicated:  # All of their slots are for P0 anyway, and count towards the reserve.
        offer.reserved_slots = 0
    wanted = reserved_slots - sum(offer.status.slots for offer in dedicated)
    allowed = sum(offer.status.slots for offer in ordinary) - 1  # The other classes keep one slot.
    left = max(0, min(wanted, allowed))

    # Begin with the smallest, so that the larger ones take over what it cannot hold.
    ordinary.sort(key=lambda offer: (offer.status.slots, offer.instance.id))
    for index, offer in enumerate(ordinary):
        share = left // (len(ordinary) - index)
        offer.reserved_slots = min(share, offer.status.slots)
        left -= offer.reserved_slots
