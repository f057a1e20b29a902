"""Limit how fast the tasks of an elastic pool start. Pure. See ../../load/README.md.

A start needs credit (credit.py) from the instances, whose loops run the task, and from this worker, whose loop stores
its writes. The instances' credit is added up, so that the balancer still chooses among all that keep up.

Invariant: every attempt is paced here, once, and before it has a slot. P0 and residents are not paced, and neither is
an instance's first few attempts.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P4 as P4
from coordinator.api.v1.dispatch_pb2 import CreditRequest
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.credit import Credit, Credits
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.dispatcher.routing import Routing

BEHIND_S = 0.1
"""An instance that has given no credit for this long is passed over, and its debt no longer holds back the others."""
FOREGROUND_S = 300.0
"""For how long after a more urgent task P4 to P6 count as background. Alone, they may fill the loops."""


class StartPacer:
    """Paces one pool. `count_running` counts its tasks that hold a slot. `on_credit` is called when more may start."""

    def __init__(
        self,
        pool: str,
        context: PoolContext,
        *,
        routing: Routing,
        count_running: Callable[[], int],
        on_credit: Callable[[], None],
    ) -> None:
        self._pool = pool
        self._clock = context.clock
        self._request_own_credit = context.request_own_credit
        self._foreground = context.foreground
        self._routing = routing
        self._count_running = count_running
        self._on_credit = on_credit
        self._own_credits = Credits()

    def is_idle(self) -> bool:
        """Return whether any one task may start without credit. It saves `count_starts` under light load."""
        running = self._count_running()
        for offer in self._routing.offers.values():
            unpaced_slots = offer.status.unpaced_slots
            if unpaced_slots and max(running, offer.load.busy + offer.on_their_way) >= unpaced_slots:
                return False
        return True

    def count_starts(self, entry: QueueEntry, *, set_aside: int = 0) -> float:
        """Return how many tasks like this one may start now, given slots. It is infinite if they are not paced.

        `set_aside` starts are promised to other tasks.
        """
        if _is_exempt(entry):
            return math.inf
        offers = self._routing.usable_for(entry)
        starts = self._count_starts(offers, is_background=False) - set_aside
        # Without ordinary credit, more urgent tasks may be waiting, so background tasks wait too.
        if starts > 0 and self._is_background(entry):
            return self._count_starts(offers, is_background=True)
        return starts

    def _count_starts(self, offers: list[Offer], *, is_background: bool) -> float:
        unpaced_slots = max([offer.status.unpaced_slots for offer in offers], default=0)
        if not unpaced_slots:  # The app has named its slots, or the pool is yet to scale up from zero.
            return math.inf
        now_s = self._clock.monotonic()
        of_instances = 0
        for offer in offers:
            credit = offer.credits.of(is_background=is_background)
            unpaced = _count_unpaced(offer)
            if unpaced:
                of_instances += unpaced + max(0, credit.balance)
            elif not _is_behind(offer, credit, now_s):
                of_instances += credit.balance
        own_credit = self._own_credits.of(is_background=is_background)
        of_worker = max(0, unpaced_slots - self._count_running()) + own_credit.balance
        return min(of_instances, of_worker)

    def select_current(self, entry: QueueEntry, offers: list[Offer], now_s: float) -> list[Offer]:
        """Return the instances that are not too far behind to get a task."""
        if _is_exempt(entry):
            return offers
        is_background = self._is_background(entry)
        return [each for each in offers if not _is_behind(each, each.credits.of(is_background=is_background), now_s)]

    def on_start(self, entry: QueueEntry, offer: Offer, now_s: float) -> None:
        """Take the credit for a task that is about to be claimed, and ask for more if it was the last."""
        if entry.priority < P4:
            self._foreground.last_start_s = now_s
        if not offer.status.unpaced_slots or _is_exempt(entry):
            return
        is_background = self._is_background(entry)
        if not _count_unpaced(offer):
            credit = offer.credits.of(is_background=is_background)
            credit.spend(now_s)
            if credit.balance == 0:
                offer.instance.request_credit(self._request_for(credit))
        own_credit = self._own_credits.of(is_background=is_background)
        if self._count_running() >= offer.status.unpaced_slots and own_credit.balance > 0:
            own_credit.spend(now_s)
            if own_credit.balance == 0:
                self._request_own_credit(self._request_for(own_credit), partial(self._renew, own_credit))

    def on_instance_round(self, offer: Offer, *, is_background: bool) -> None:
        """Apply an instance's answer to a request for credit."""
        credit = offer.credits.of(is_background=is_background)
        self._renew(credit)
        if credit.balance <= 0:  # It has only paid a debt.
            offer.instance.request_credit(self._request_for(credit))

    def wake_at_s(self, now_s: float) -> float:
        """Return when an instance's debt stops holding back the others, or infinity."""
        wake_at_s = math.inf
        for offer in self._routing.offers.values():
            for credit in (offer.credits.ordinary, offer.credits.background):
                behind_at_s = credit.exhausted_s + BEHIND_S
                if credit.balance < 0 and now_s < behind_at_s:
                    wake_at_s = min(wake_at_s, behind_at_s)
        return wake_at_s

    def _is_background(self, entry: QueueEntry) -> bool:
        if entry.priority < P4 or entry.is_admitted:
            return False
        return self._clock.monotonic() < self._foreground.last_start_s + FOREGROUND_S

    def _renew(self, credit: Credit) -> None:
        credit.renew(self._clock.monotonic())
        self._on_credit()

    def _request_for(self, credit: Credit) -> CreditRequest:
        return CreditRequest(pool=self._pool, is_background=credit.is_background)


def _is_exempt(entry: QueueEntry) -> bool:
    return entry.priority == P0 or entry.is_resident


def _count_unpaced(offer: Offer) -> int:
    """Return how many more tasks an instance takes without credit."""
    unpaced_slots = offer.status.unpaced_slots or offer.status.slots
    return max(0, unpaced_slots - offer.load.busy - offer.on_their_way)


def _is_behind(offer: Offer, credit: Credit, now_s: float) -> bool:
    if credit.balance > 0 or _count_unpaced(offer):
        return False
    is_deep_in_debt = -credit.balance >= offer.status.unpaced_slots
    return is_deep_in_debt or now_s >= credit.exhausted_s + BEHIND_S
