"""Sums over many instances, kept up to date so that no task has to look at all of them. No I/O.

Invariant: whoever changes what a measure reads of an offer calls `Offer.note_change`. Only those offers are measured
again, and only when somebody asks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from functools import cached_property

from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, Offer

Measure = Callable[[Offer], int]
"""A function that computes a number for one instance's `Offer`, such as its free slots.

Tallies are cached by this function, so do not pass a new lambda for each call.
"""


class Tally:
    """The value of one `Measure` for each instance of a group, and their total. Both are updated incrementally."""

    def __init__(self, offers: Collection[Offer], measure: Measure) -> None:
        self.total = 0
        self.positive: list[Offer] = []
        """The instances whose measured value is above 0. It is a list, so that a random sample is cheap."""
        self.values = dict.fromkeys(offers, 0)
        self.changed: dict[Offer, None] = dict.fromkeys(offers)
        self._measure = measure
        self._positions: dict[Offer, int] = {}
        for offer in offers:
            offer.watchers.append(self.changed)

    def update(self) -> None:
        """Recompute the values of the instances that have changed, and adjust `total` and `positive`."""
        for offer in self.changed:
            value = self._measure(offer)
            self.total += value - self.values[offer]
            self.values[offer] = value
            if value > 0 and offer not in self._positions:
                self._positions[offer] = len(self.positive)
                self.positive.append(offer)
            elif value <= 0 and offer in self._positions:
                self._remove(offer)
        self.changed.clear()

    def _remove(self, offer: Offer) -> None:
        position = self._positions.pop(offer)
        last = self.positive.pop()
        if last is not offer:
            self.positive[position] = last
            self._positions[last] = position


class OfferGroup:
    """A fixed subset of a pool's instances, with cached totals such as their free slots.

    `Routing` replaces the group when the instances' handlers or status change, so do not keep a reference to it.
    """

    def __init__(self, offers: Iterable[Offer]) -> None:
        self.offers: dict[Offer, None] = dict.fromkeys(offers)
        """The `Offer` of each instance in the group, as an ordered set."""
        self.slots = sum(offer.status.slots for offer in self.offers)
        unpaced_slots = {offer.status.unpaced_slots for offer in self.offers} - {0}
        self.unpaced_slots_min: float = min(unpaced_slots, default=math.inf)
        self.unpaced_slots_max = max(unpaced_slots, default=0)
        self._tallies: dict[Measure, Tally] = {}

    @cached_property
    def common_names(self) -> frozenset[str]:
        """The names of the handlers that every instance in the group has. The group must not be empty."""
        return frozenset.intersection(*{offer.names for offer in self.offers})

    @cached_property
    def versions(self) -> set[str]:
        """The app versions of the group's instances that have at least one slot."""
        return {offer.status.app_version[:VERSION_CHARS_MAX] for offer in self.offers if offer.status.slots} - {""}

    def tally(self, measure: Measure) -> Tally:
        """Return the up-to-date values of `measure` for the group's instances, with their total."""
        if measure not in self._tallies:
            self._tallies[measure] = Tally(self.offers, measure)
        tally = self._tallies[measure]
        if tally.changed:
            tally.update()
        return tally

    def count_free_slots(self, *, is_urgent: bool = True) -> int:
        """Return how many more tasks the instances would accept. Slots reserved for P0 count only with `is_urgent`."""
        return self.tally(_count_free if is_urgent else _count_unreserved).total


def _count_free(offer: Offer) -> int:
    return max(0, offer.free_slots(is_urgent=True))


def _count_unreserved(offer: Offer) -> int:
    return max(0, offer.free_slots(is_urgent=False))
