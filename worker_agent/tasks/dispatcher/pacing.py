"""Limit how fast the tasks of an elastic pool start. No I/O. See ../load/README.md.

A start needs credit (credit.py) from the instances, whose loops run the task, and from this worker, whose loop stores
its writes. The instances' credit is added up, so that the balancer still chooses among all that keep up.

Invariant: every attempt is paced here, once, and before it has a slot. P0 and residents are not paced, and neither is
an instance's first few attempts, unless the pool *yields*: it does while another pool's turns wait for admission.
Even a few short tasks at a time could otherwise fill the loops that the pools share.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P4 as P4
from coordinator.api.v1.dispatch_pb2 import CreditRequest
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.credit import Credit, Credits
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.groups import OfferGroup, Tally
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.dispatcher.routing import Routing
from worker_agent.tasks.dispatcher.surges import SurgeDamper

BEHIND_S = 0.1
"""Seconds for which an instance's credit may stay exhausted before the pacer skips that instance.

Its negative balance then no longer reduces the starts that the other instances may take.
"""
BACKGROUND_REST_FACTOR = 3
"""The event loops rest for this many times a round's duration before they renew the credit of background tasks.

Those tasks then load the loops less, and leave room for turns that have yet to arrive.
"""
FOREGROUND_S = 300.0
"""Seconds after the start of a P0 to P3 task during which P4 to P6 tasks are paced as background work.

Without more urgent tasks, they may use the event loops fully.
"""


class _Starts(Struct, frozen=True):
    """A `Measure` of how many tasks an instance may start now. It is negative if the instance's credit is overdrawn."""

    is_background: bool
    is_yielding: bool

    def __call__(self, offer: Offer) -> int:
        credit = offer.credits.of(is_background=self.is_background)
        unpaced = _count_unpaced(offer, is_yielding=self.is_yielding)
        if unpaced:
            return unpaced + max(0, credit.balance)
        return 0 if _is_behind(offer, credit) else credit.balance


class _CurrentSlots(Struct, frozen=True):
    """A `Measure` of an instance's free slots for one kind of task.

    It is 0 if the task needs credit, and the instance's credit is overdue for renewal or deeply overdrawn.
    """

    is_urgent: bool
    is_additional: bool
    is_exempt: bool
    is_background: bool
    is_yielding: bool

    def __call__(self, offer: Offer) -> int:
        needs_credit = not self.is_exempt and not _count_unpaced(offer, is_yielding=self.is_yielding)
        if needs_credit and _is_behind(offer, offer.credits.of(is_background=self.is_background)):
            return 0
        return offer.free_slots(is_urgent=self.is_urgent, is_additional=self.is_additional)


class StartPacer:
    """Limits how fast one pool's tasks start, so that the event loops that run and store them keep up.

    `count_running` counts the pool's tasks that hold a slot. `on_credit` is called when more tasks may start.
    """

    def __init__(
        self,
        pool: str,
        context: PoolContext,
        *,
        routing: Routing,
        damper: SurgeDamper,
        count_running: Callable[[], int],
        on_credit: Callable[[], None],
    ) -> None:
        self._pool = pool
        self._clock = context.clock
        self._request_own_credit = context.request_own_credit
        self._foreground = context.foreground
        self._routing = routing
        self._damper = damper
        self._count_running = count_running
        self._on_credit = on_credit
        self._own_credits = Credits()
        self._exhausted = OrderedDict[Credit, Offer]()
        """The exhausted credits that are not in `Offer.late_credits` yet, oldest first, each with its instance."""

    def is_idle(self) -> bool:
        """Return whether any one task may start without credit. Under light load, this avoids `count_starts`."""
        group = self._routing.connected()
        if not group.unpaced_slots_max:
            return True
        if self._is_yielding():
            return False
        return self._count_running() < group.unpaced_slots_min and not group.tally(_needs_credit).positive

    def count_starts(self, entry: QueueEntry, *, set_aside: int = 0) -> float:
        """Return how many tasks like this one may start now, given slots. It is infinite if they are not paced.

        `set_aside` starts are promised to other tasks.
        """
        if _is_exempt(entry):
            return math.inf
        group = self._routing.usable_for(entry)
        starts = self._count_starts(group, is_background=False) - set_aside
        # Without ordinary credit, more urgent tasks may be waiting, so background tasks wait too.
        if starts > 0 and self._is_background(entry):
            return self._count_starts(group, is_background=True)
        return starts

    def _count_starts(self, group: OfferGroup, *, is_background: bool) -> float:
        unpaced_slots = group.unpaced_slots_max
        if not unpaced_slots:  # The app has named its slots, or the pool is yet to scale up from zero.
            return math.inf
        self._mark_late_credits()
        is_yielding = self._is_yielding()
        of_instances = group.tally(_Starts(is_background=is_background, is_yielding=is_yielding)).total
        own_credit = self._own_credits.of(is_background=is_background)
        unpaced = 0 if is_yielding else max(0, unpaced_slots - self._count_running())
        of_worker = unpaced + own_credit.balance
        return min(of_instances, of_worker)

    def has_instance(self, entry: QueueEntry) -> bool:
        """Return whether any usable instance has slots for a task."""
        return bool(self._routing.usable_for(entry).slots)

    def on_overload(self) -> None:
        """Note that a turn has been refused."""
        self._damper.on_refusal()

    def select_current(self, entry: QueueEntry, *, is_additional: bool) -> Tally:
        """Return the free slots for a task, on the instances that may run it and are not too far behind."""
        self._mark_late_credits()
        measure = _CurrentSlots(
            is_urgent=entry.priority == P0,
            is_additional=is_additional,
            is_exempt=_is_exempt(entry),
            is_background=self._is_background(entry),
            is_yielding=self._is_yielding(),
        )
        return self._routing.usable_for(entry).tally(measure)

    def on_start(self, entry: QueueEntry, offer: Offer, now_s: float) -> None:
        """Take the credit for a task that is about to be claimed, and ask for more if it was the last."""
        if entry.priority < P4:
            self._foreground.last_start_s = now_s
        if not offer.status.unpaced_slots or _is_exempt(entry):
            return
        is_background = self._is_background(entry)
        is_yielding = self._is_yielding()
        if not _count_unpaced(offer, is_yielding=is_yielding):
            credit = offer.credits.of(is_background=is_background)
            credit.spend(now_s)
            self._damper.on_start(now_s)
            offer.note_change()
            if credit.balance == 0:
                self._exhausted[credit] = offer
                offer.instance.request_credit(self._request_for(credit))
        own_credit = self._own_credits.of(is_background=is_background)
        needs_own_credit = is_yielding or self._count_running() >= offer.status.unpaced_slots
        if needs_own_credit and own_credit.balance > 0:
            own_credit.spend(now_s)
            if own_credit.balance == 0:
                self._request_own_credit(self._request_for(own_credit), partial(self._renew, own_credit))

    def on_instance_round(self, offer: Offer, *, is_background: bool) -> None:
        """Apply an instance's answer to a request for credit."""
        credit = offer.credits.of(is_background=is_background)
        self._renew(credit)
        offer.note_change()
        if credit.balance <= 0:  # It has only paid a debt.
            offer.instance.request_credit(self._request_for(credit))
        else:
            self._exhausted.pop(credit, None)
            offer.late_credits.discard(credit)

    def wake_at_s(self, now_s: float) -> float:
        """Return the monotonic time at which an instance with overdrawn credit is next skipped, or infinity.

        Its negative balance then stops counting, so the other instances may be able to start more tasks.
        """
        for credit in self._exhausted:
            behind_at_s = credit.exhausted_s + BEHIND_S
            if credit.balance < 0 and now_s < behind_at_s:
                return behind_at_s
        return math.inf

    def _mark_late_credits(self) -> None:
        while self._exhausted:
            credit = next(iter(self._exhausted))
            if self._clock.monotonic() < credit.exhausted_s + BEHIND_S:
                return
            offer = self._exhausted.pop(credit)
            offer.late_credits.add(credit)
            offer.note_change()

    def _is_yielding(self) -> bool:
        if not self._foreground.delayed_s:
            return False
        return self._foreground.is_delayed(self._clock.monotonic(), outside_pool=self._pool)

    def _is_background(self, entry: QueueEntry) -> bool:
        if entry.priority < P4 or entry.is_admitted:
            return False
        return self._clock.monotonic() < self._foreground.last_start_s + FOREGROUND_S

    def _renew(self, credit: Credit) -> None:
        credit.renew(self._clock.monotonic())
        self._on_credit()

    def _request_for(self, credit: Credit) -> CreditRequest:
        rest_factor = BACKGROUND_REST_FACTOR if credit.is_background else self._damper.rest_factor()
        return CreditRequest(pool=self._pool, is_background=credit.is_background, rest_factor=rest_factor)


def _is_exempt(entry: QueueEntry) -> bool:
    return entry.priority == P0 or entry.is_resident


def _count_unpaced(offer: Offer, *, is_yielding: bool) -> int:
    """Return how many more tasks an instance takes without credit."""
    if is_yielding and offer.status.unpaced_slots:
        return 0
    unpaced_slots = offer.status.unpaced_slots or offer.status.slots
    return max(0, unpaced_slots - offer.load.busy - offer.on_their_way)


def _needs_credit(offer: Offer) -> bool:
    return 0 < offer.status.unpaced_slots <= offer.load.busy + offer.on_their_way


def _is_behind(offer: Offer, credit: Credit) -> bool:
    if credit.balance > 0:
        return False
    is_deep_in_debt = -credit.balance >= offer.status.unpaced_slots
    return is_deep_in_debt or credit in offer.late_credits
