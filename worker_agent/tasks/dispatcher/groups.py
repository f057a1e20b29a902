"""Sums over many instances, kept up to date so that no task has to look at all of them. Pure.

Invariant: whoever changes what a measure reads of an offer calls `Offer.note_change`. Only those offers are measured
again, and only when somebody asks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from functools import cached_property

from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, Offer

Measure = Callable[[Offer], int]
"""Counts something of an offer, such as its free slots. Equal measures share a tally, so do not pass a new lambda."""


class Tally:
    """One measure of some offers."""

    def __init__(self, offers: Collection[Offer], measure: Measure) -> None:
        self.total = 0
        self.positive: list[Offer] = []
        """The offers that count more than 0. It is a list, so that a random sample is cheap."""
        self.values = dict.fromkeys(offers, 0)
        self.changed: dict[Offer, None] = dict.fromkeys(offers)
        self._measure = measure
        self._positions: dict[Offer, int] = {}
        for offer in offers:
            offer.watchers.append(self.changed)

    def update(self) -> None:
        """Measure the offers that have changed."""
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
    """Some instances of a pool. `Routing` replaces it when what they offer changes, so do not keep it."""

    def __init__(self, offers: Iterable[Offer]) -> None:
        self.offers: dict[Offer, None] = dict.fromkeys(offers)
        """An ordered set."""
        self.slots = sum(offer.status.slots for offer in self.offers)
        unpaced_slots = {offer.status.unpaced_slots for offer in self.offers} - {0}
        self.unpaced_slots_min: float = min(unpaced_slots, default=math.inf)
        self.unpaced_slots_max = max(unpaced_slots, default=0)
        self._tallies: dict[Measure, Tally] = {}

    @cached_property
    def common_names(self) -> frozenset[str]:
        """The handlers that all of them have. The group must not be empty."""
        return frozenset.intersection(*{offer.names for offer in self.offers})

    @cached_property
    def versions(self) -> set[str]:
        """The app versions of those that have slots."""
        return {offer.status.app_version[:VERSION_CHARS_MAX] for offer in self.offers if offer.status.slots} - {""}

    def tally(self, measure: Measure) -> Tally:
        """Return the current tally of a measure."""
        if measure not in self._tallies:
            self._tallies[measure] = Tally(self.offers, measure)
        tally = self._tallies[measure]
        if tally.changed:
            tally.update()
        return tally

    def count_free_slots(self, *, is_urgent: bool = True) -> int:
        """Return how many more tasks they would accept. Only urgent ones may use the slots that are reserved for P0."""
        return self.tally(_count_free if is_urgent else _count_unreserved).total


def _count_free(offer: Offer) -> int:
    return max(0, offer.free_slots(is_urgent=True))


def _count_unreserved(offer: Offer) -> int:
    return max(0, offer.free_slots(is_urgent=False))
