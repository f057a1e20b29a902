"""The instances that serve one pool: which of them may run a task, and which one gets it. Pure.

Invariant: a task is routed only to an instance that offers its handler, is not excluded, and has reported a slot that
the task's class may use. An instance that lacks its app's current release gets only what no other could run.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.dispatch_pb2 import InstanceStatus, PoolOffer
from coordinator.features.tasks.balancing.pool import PoolBalancer, RouteRequest
from coordinator.features.tasks.model import CLASSES, DEFAULT_PRIORITY
from coordinator.features.tasks.settings import PoolSettings
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, AttachedInstance, Offer


class Routing:
    """The offers for one pool, and its balancer."""

    def __init__(self, settings: PoolSettings, context: PoolContext) -> None:
        self.offers: dict[str, Offer] = {}
        """By instance id."""
        self.balancer = PoolBalancer(context.rng, settings)
        self._settings = settings
        self._worker_id = context.worker_id
        self._clock = context.clock
        self._releases = context.releases

    def set_offer(self, instance: AttachedInstance, sent: PoolOffer) -> str:
        """Store an instance's offer. Return the app version that it has just begun to serve, or ""."""
        # Copy the status, because a reference to it would keep the whole received frame in memory.
        status = InstanceStatus.FromString(sent.status.SerializeToString())
        offer = self.offers.setdefault(instance.id, Offer(instance, frozenset(), status))
        old_version = self._served_version(offer)
        offer.names = frozenset(sent.task_names)
        offer.status = status
        self.balancer.update(instance.id, status, self._clock.monotonic())
        version = self._served_version(offer)
        return version if version != old_version else ""

    def remove_offer(self, instance_id: str) -> None:
        """Forget an instance that has an offer."""
        del self.offers[instance_id]
        self.balancer.remove(instance_id)

    # Which instances may run a task

    def excluded_reason(self, offer: Offer) -> str:
        """Return why an instance gets no tasks, or ""."""
        if offer.instance.is_silent:
            return "not answering"
        return self.balancer.excluded_reason(offer.instance.id, self._clock.monotonic())

    def usable(self) -> list[Offer]:
        """Return the instances that can receive tasks."""
        return [offer for offer in self.offers.values() if not self.excluded_reason(offer)]

    def usable_slots(self) -> int:
        """Return the number of slots, free or not, of the instances that can receive tasks."""
        return sum(offer.status.slots for offer in self.usable())

    def usable_for(self, entry: QueueEntry) -> list[Offer]:
        """Return the instances that can receive a task, whether or not they have a free slot."""
        return [offer for offer in self.usable() if self.may_run(offer, entry)]

    def may_run(self, offer: Offer, entry: QueueEntry) -> bool:
        """Return whether a task suits an instance."""
        if not is_fit(offer, entry):
            return False
        if self._releases and self.is_superseded(offer, entry):
            return False
        if entry.version and entry.version != self._served_version(offer):
            # A paused task waits for the version that it is to try, but only while some instance serves that.
            return entry.version not in self.versions_for(entry)
        return True

    def is_superseded(self, offer: Offer, entry: QueueEntry) -> bool:
        """Return whether an instance is behind the current release, and one that has it could run a task."""
        app = offer.status.app
        current = self._releases.get(app, 0)
        if offer.status.next_release >= current:
            return False
        up_to_date = (
            each for each in self.offers.values() if each.status.app == app and each.status.release >= current
        )
        return any(self._served_version(each) and is_fit(each, entry) for each in up_to_date)

    def versions_for(self, entry: QueueEntry) -> set[str]:
        """Return the app versions on which a task could run."""
        fit = [offer for offer in self.offers.values() if is_fit(offer, entry) and not self.is_superseded(offer, entry)]
        return {self._served_version(offer) for offer in fit} - {""}

    def served_versions(self) -> set[str]:
        """Return the app versions of the instances that take tasks."""
        return {self._served_version(offer) for offer in self.offers.values()} - {""}

    def _served_version(self, offer: Offer) -> str:
        """Return the version of an instance's app, or "" if it takes no tasks."""
        if not offer.status.slots or self.excluded_reason(offer):
            return ""
        return offer.status.app_version[:VERSION_CHARS_MAX]

    def has_only_kept_slots(self, entry: QueueEntry, offers: list[Offer]) -> bool:
        """Return whether some instances have free slots for a task below P0, but all are kept for first tasks."""
        free = [offer for offer in offers if offer.free_slots(is_urgent=False) > 0 and self.may_run(offer, entry)]
        return bool(free) and all(offer.free_slots(is_urgent=False, is_additional=True) <= 0 for offer in free)

    # Which one gets it

    def pick(self, entry: QueueEntry, free: list[Offer], now_s: float, *, is_additional: bool) -> Offer | None:
        """Choose one of the instances with a free slot for a task, if any may run it."""
        is_urgent = entry.priority == P0
        allowed = [
            offer
            for offer in free
            if self.may_run(offer, entry) and offer.free_slots(is_urgent=is_urgent, is_additional=is_additional) > 0
        ]
        if is_urgent:  # Leave the ordinary slots to the classes that can use no others.
            allowed = [offer for offer in allowed if offer.status.is_dedicated] or allowed
        if not allowed:
            return None
        if entry.is_resident:
            return _roomiest(allowed, entry.memory_mb)
        request = RouteRequest(
            key=entry.user or entry.id,
            priority=entry.priority - P0,
            avoid=entry.avoid,
            primary=self._worker_id if entry.user else "",
        )
        running = {offer.instance.id: offer.load.busy + offer.on_their_way for offer in allowed}
        algorithm = self._settings.balancer or CLASSES[entry.priority].balancer
        chosen = self.balancer.pick(algorithm, running, request=request, now_s=now_s)
        return self.offers[chosen] if chosen else None

    def weight_shares(self, now_s: float) -> dict[str, float]:
        """Return each instance's share of the weights for a task of the default class, if its balancer has weights."""
        offers = [offer for offer in self.offers.values() if offer.status.slots and not offer.status.is_dedicated]
        running = {offer.instance.id: offer.load.busy + offer.on_their_way for offer in offers}
        algorithm = self._settings.balancer or CLASSES[DEFAULT_PRIORITY].balancer
        return self.balancer.weight_shares(algorithm, running, now_s, primary=self._worker_id)


def is_fit(offer: Offer, entry: QueueEntry) -> bool:
    """Return whether an instance could run a task, apart from its health, load and version."""
    return entry.name in offer.names and not unfit_reason(offer, entry)


def unfit_reason(offer: Offer, entry: QueueEntry) -> str:
    """Return why an instance that has a task's handler still cannot run it, or ""."""
    if entry.priority != P0 and offer.status.is_dedicated:
        return "dedicated to P0"
    if entry.instance_id and entry.instance_id != offer.instance.id:
        return "not where its resident runs"
    if entry.is_resident and entry.memory_mb > offer.status.resident_room_mb:
        return f"it needs {entry.memory_mb} MiB, and sandbox.residents_bytes_max leaves {offer.status.resident_room_mb}"
    return ""


def count_free_slots(offers: Iterable[Offer]) -> int:
    """Return how many more tasks some instances would accept, including the slots that are reserved for P0."""
    return sum(max(0, offer.free_slots(is_urgent=True)) for offer in offers)


def _roomiest(offers: list[Offer], memory_mb: int) -> Offer | None:
    """Choose an instance for a resident, if possible one that need not put another to sleep."""
    free_mb = {}
    for offer in offers:
        # The instance's status does not count the residents that are still on their way to it.
        claims = offer.instance.claims.values()
        unreported_mb = sum(claim.entry.memory_mb for claim in claims if not claim.report.HasField("resident"))
        if offer.status.resident_room_mb - unreported_mb >= memory_mb:
            free_mb[offer] = offer.status.resident_free_mb - unreported_mb
    return max(free_mb, key=lambda offer: (free_mb[offer], offer.status.resident_room_mb), default=None)
