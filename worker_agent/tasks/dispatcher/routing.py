"""The instances that serve one pool: which of them may run a task, and which one gets it. No I/O.

Invariant: a task is routed only to an instance that offers its handler, is not excluded, and has reported a slot that
the task's class may use. An instance that lacks its app's current release, or is in maintenance, gets only what no
other could run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec import Struct

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.dispatch_pb2 import InstanceStatus, PoolOffer
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.fleet.tasks.balancing.pool import PoolBalancer, RouteRequest
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.groups import OfferGroup, Tally
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, AttachedInstance, Offer

CANDIDATES_MAX = 16
"""If more instances have a free slot, the balancer chooses among a random sample of this size."""


class _Requirements(Struct, frozen=True):
    """The properties of a task that decide which instances may run it. They are the cache key for that group."""

    name: str
    is_urgent: bool
    version: str
    instance_id: str
    memory_mb: int


class Routing:
    """Tracks the instances that serve one pool, and chooses one for each task with the pool's balancer."""

    def __init__(self, settings: PoolSettings, context: PoolContext) -> None:
        self.offers: dict[str, Offer] = {}
        """The handlers, status and load of each connected instance, by instance id."""
        self.balancer = PoolBalancer(context.rng, settings)
        self._settings = settings
        self._worker_id = context.worker_id
        self._clock = context.clock
        self._releases = context.releases
        self._rng = context.rng
        self.changed: dict[Offer, None] = {}
        """The instances whose state has changed since `demand.Announcer` last emptied this ordered set."""
        self._balancer_revision: int | None = None
        """The balancer's revision when the cached instance groups were built, or None if they must be rebuilt."""
        self._connected = OfferGroup(())
        self._routable = OfferGroup(())
        self._usable = OfferGroup(())
        self._by_requirements: dict[_Requirements, OfferGroup] = {}
        self._by_members: dict[tuple[Offer, ...], OfferGroup] = {}
        """The cached instance groups, by their members. Most handlers run on the same instances, and share a group."""

    def set_offer(self, instance: AttachedInstance, sent: PoolOffer) -> str:
        """Store an instance's handlers and status. Return the app version that it has just begun to serve, or ""."""
        # Copy the status, because a reference to it would keep the whole received frame in memory.
        status = InstanceStatus.FromString(sent.status.SerializeToString())
        offer = self.offers.setdefault(instance.id, Offer(instance, frozenset(), status))
        old_version = self._served_version(offer)
        names = frozenset(sent.task_names)
        if names != offer.names or _without_measurements(status) != _without_measurements(offer.status):
            self.forget_groups()
            self.changed[offer] = None
        offer.names = names
        offer.status = status
        self.balancer.update(instance.id, status, self._clock.monotonic())
        version = self._served_version(offer)
        return version if version != old_version else ""

    def remove_offer(self, instance_id: str) -> None:
        """Remove an instance from the pool. It must be in `offers`."""
        offer = self.offers.pop(instance_id)
        offer.watchers = []
        self.changed.pop(offer, None)
        self.balancer.remove(instance_id)
        self.forget_groups()

    # Which instances may run a task

    def excluded_reason(self, offer: Offer) -> str:
        """Return why an instance gets no tasks, or ""."""
        if offer.instance.is_silent:
            return "not answering"
        return self.balancer.excluded_reason(offer.instance.id, self._clock.monotonic())

    def connected(self) -> OfferGroup:
        """Return all instances, including those that are excluded."""
        self._refresh_groups()
        return self._connected

    def routable(self) -> OfferGroup:
        """Return the instances that are not excluded."""
        self._refresh_groups()
        return self._routable

    def usable(self) -> OfferGroup:
        """Return the instances that make up the pool's capacity. One in maintenance counts only if all are."""
        self._refresh_groups()
        return self._usable

    def usable_slots(self) -> int:
        """Return the number of slots, free or not, of the instances that can receive tasks."""
        return self.usable().slots

    def usable_for(self, entry: QueueEntry) -> OfferGroup:
        """Return the instances that can receive a task, whether or not they have a free slot."""
        group = self._group_for(entry, version="")
        # A paused task waits for the version that it is to try, but only while some instance serves that.
        if entry.version and entry.version in group.versions:
            return self._group_for(entry, version=entry.version)
        return group

    def versions_for(self, entry: QueueEntry) -> set[str]:
        """Return the app versions on which a task could run."""
        return set(self._group_for(entry, version="").versions)

    def served_versions(self) -> set[str]:
        """Return the app versions of the instances that take tasks."""
        return set(self.routable().versions)

    def forget_groups(self) -> None:
        """Invalidate the cached instance groups, after a change in which instances may run which tasks."""
        self._balancer_revision = None

    def _refresh_groups(self) -> None:
        revision = self.balancer.revision(self._clock.monotonic())
        if revision == self._balancer_revision:
            return
        self._balancer_revision = revision
        self._by_requirements = {}
        self._by_members = {}
        for offer in self.offers.values():
            offer.watchers = [self.changed]
        self._connected = self._group_of(self.offers.values())
        self._routable = self._group_of(offer for offer in self.offers.values() if not self.excluded_reason(offer))
        self._usable = self._group_of(_without_maintenance(self._routable.offers))

    def _group_of(self, offers: Iterable[Offer]) -> OfferGroup:
        members = tuple(offers)
        if members not in self._by_members:
            self._by_members[members] = OfferGroup(members)
        return self._by_members[members]

    def _group_for(self, entry: QueueEntry, *, version: str) -> OfferGroup:
        self._refresh_groups()
        key = _Requirements(
            name=entry.name,
            is_urgent=entry.priority == P0,
            version=version,
            instance_id=entry.instance_id,
            memory_mb=entry.memory_mb,
        )
        if key not in self._by_requirements:
            offers = self._without_superseded([offer for offer in self._routable.offers if is_fit(offer, entry)])
            if version:
                offers = [offer for offer in offers if self._served_version(offer) == version]
            self._by_requirements[key] = self._group_of(_without_maintenance(offers))
        return self._by_requirements[key]

    def _without_superseded(self, offers: list[Offer]) -> list[Offer]:
        """Leave out the instances that are behind their app's current release, if another of them serves it."""
        served_releases = {}
        for offer in offers:
            current = self._releases.get(offer.status.app, 0)
            if offer.status.release >= current and self._served_version(offer):
                served_releases[offer.status.app] = current
        return [offer for offer in offers if offer.status.next_release >= served_releases.get(offer.status.app, 0)]

    def _served_version(self, offer: Offer) -> str:
        """Return the version of an instance's app, or "" if it takes no tasks."""
        if not offer.status.slots or self.excluded_reason(offer):
            return ""
        return offer.status.app_version[:VERSION_CHARS_MAX]

    # Which one gets it

    def pick(self, entry: QueueEntry, free: Tally, now_s: float, *, most_urgent: int) -> Offer | None:
        """Choose one of the instances in `free` for a task, or return None if none is suitable.

        `most_urgent` is the most urgent class that has a task which could start now.
        """
        if entry.priority == P0:  # Leave the ordinary slots to the classes that can use no others.
            dedicated = self.usable_for(entry).tally(_count_dedicated_slots)
            if dedicated.positive:
                free = dedicated
        algorithm = self._settings.balancer or CLASSES[entry.priority].balancer
        allowed = _without_outdated_allotments(self._sample(entry, free, algorithm), most_urgent)
        if not allowed:
            allowed = _without_outdated_allotments(free.positive, most_urgent)
        if allowed and entry.failed_on and not entry.is_in_outage:  # After an outage, all instances have failed.
            allowed = self._without_failing(entry, allowed, now_s)
        if not allowed:
            return None
        if entry.is_resident:
            # The instance on which it has failed may lack its program, or the version that its files need.
            untried = [offer for offer in allowed if offer.instance.id not in entry.failed_on]
            return _roomiest(untried, entry.memory_mb) or _roomiest(allowed, entry.memory_mb)
        request = RouteRequest(
            key=entry.user or entry.id,
            priority=entry.priority - P0,
            avoid=entry.failed_on,
            primary=self._worker_id if entry.user else "",
        )
        running = {offer.instance.id: offer.load.busy + offer.on_their_way for offer in allowed}
        chosen = self.balancer.pick(algorithm, running, request=request, now_s=now_s)
        return self.offers[chosen] if chosen else None

    def _without_failing(self, entry: QueueEntry, allowed: list[Offer], now_s: float) -> list[Offer]:
        """Keep a retry from the failing instances that are not ejected, even if it must wait for another.

        They always have free slots, so in a busy pool they would use up all of a task's attempts.
        """

        def may_work(offer: Offer) -> bool:
            return offer.status.slots > 0 and not self.balancer.is_failing(offer.instance.id, now_s)

        if not any(may_work(offer) for offer in self.usable_for(entry).offers):
            return allowed
        return [offer for offer in allowed if may_work(offer)]

    def _sample(self, entry: QueueEntry, free: Tally, algorithm: str) -> list[Offer]:
        """Return the candidate instances for a task: all with a free slot, or a random sample if there are many."""
        needs_all = entry.is_resident or algorithm == "consistent_hash"
        if needs_all or len(free.positive) <= CANDIDATES_MAX:
            return free.positive
        sample = self._rng.sample(free.positive, CANDIDATES_MAX)
        primary = self.offers.get(self._worker_id)
        prefers_primary = bool(entry.user) and algorithm == "dynamic_weighted"
        if prefers_primary and primary and primary not in sample and free.values.get(primary, 0) > 0:
            # It replaces another shard worker, so that the stateless instances keep their share.
            for index, offer in enumerate(sample):
                if not offer.status.is_stateless:
                    sample[index] = primary
                    break
        return sample

    def weight_shares(self, now_s: float) -> dict[str, float]:
        """Return each instance's share of the weights for a task of the default class, if its balancer has weights."""
        offers = [offer for offer in self.offers.values() if offer.status.slots and not offer.status.is_dedicated]
        running = {offer.instance.id: offer.load.busy + offer.on_their_way for offer in _without_maintenance(offers)}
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


def _without_maintenance(offers: Collection[Offer]) -> Collection[Offer]:
    """Leave out the instances in maintenance, if another of them takes tasks."""
    others = [offer for offer in offers if not offer.status.is_in_maintenance]
    return others if any(offer.status.slots for offer in others) else offers


def _without_measurements(status: InstanceStatus) -> InstanceStatus:
    """Return a status without the fields that change all the time, and on which no group depends."""
    rest = InstanceStatus()
    rest.CopyFrom(status)
    rest.utilization_percent = 0
    rest.thinking_ms = 0
    rest.resident_free_mb = 0
    return rest


def _without_outdated_allotments(offers: list[Offer], most_urgent: int) -> list[Offer]:
    """Leave out the instances that have allotted a slot for a more urgent task, which has since started elsewhere.

    Another dispatcher may need that slot more. The instance decides again when it hears of the current demand.
    """
    current = []
    for offer in offers:
        has_no_other_slot = offer.has_unused_allotment() and offer.load.unreserved <= offer.load.allotted
        if not has_no_other_slot or offer.load.allotted_priority >= most_urgent:
            current.append(offer)
    return current


def _count_dedicated_slots(offer: Offer) -> int:
    return offer.free_slots(is_urgent=True) if offer.status.is_dedicated else 0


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
