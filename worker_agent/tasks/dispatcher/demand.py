"""Tell instances which tasks wait for their slots, and how many slots they must keep for P0. Pure.

Invariant: an instance hears only of tasks that it may run, and that would take a slot if it allotted one.
../executor/owners/slots.py decides who gets the next slot. A lower priority number is more urgent, and 0
stands for no demand.
"""

from __future__ import annotations

from collections.abc import Mapping

from coordinator.api.v1.dispatch_pb2 import PoolDemand
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.dispatcher.queues import Lane

RENEW_S = 0.5
"""How often an unchanged demand is announced again, so that it does not expire."""


def announce(
    offer: Offer, pool: str, waiting: list[Lane], *, first_tasks: Mapping[Lane, int], now_s: float, now_ms: int
) -> None:
    """Send an instance the demand of the lanes that wait for it, if that has changed or must be renewed.

    `first_tasks` has the number of each lane's tasks that may use the slots kept for users who have nothing running.
    """
    demand = PoolDemand(pool=pool, reserved_slots=offer.reserved_slots)
    if waiting:
        demand.priority = min(lane.priority for lane in waiting)
        most_urgent = [lane for lane in waiting if lane.priority == demand.priority]
        # Two digits are enough for the instance's weighted random choice, and avoid a new announcement for every task
        # of a long backlog.
        weight = sum(lane.weight for lane in most_urgent)
        demand.users = float(f"{weight:.2g}")
        tasks = sum(lane.size for lane in most_urgent) + len(offer.unsent)
        demand.tasks = min(tasks, offer.status.slots)
        demand.is_overdue = any(lane.is_overdue(now_ms) for lane in waiting)
        with_first = [lane for lane in waiting if first_tasks[lane]]
        if with_first:
            demand.first_priority = min(lane.priority for lane in with_first)
            demand.first_tasks = sum(first_tasks[lane] for lane in with_first if lane.priority == demand.first_priority)
    if offer.demand.priority and offer.unsent:
        _keep_allotments(offer, demand)
        _keep_allotments_for_first_tasks(offer, demand)

    is_renewal_due = demand.priority and now_s >= offer.announced_s + RENEW_S
    if demand != offer.demand or is_renewal_due:
        offer.demand = demand
        offer.announced_s = now_s
        offer.instance.announce(demand)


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
    """Do the same for the kept slots."""
    old = offer.demand
    unsent = sum(not claim.is_additional and claim.entry.priority <= old.first_priority for claim in offer.unsent)
    if not unsent:
        return
    if not demand.first_priority or demand.first_priority > old.first_priority:
        demand.first_priority = old.first_priority
        demand.first_tasks = 0
    demand.first_tasks += unsent


def divide_reserve(offers: list[Offer], reserved_slots: int) -> None:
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
