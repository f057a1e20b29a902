"""Sticky placement of job owners and standbys, using consistent hashing with bounded loads.

An owner keeps its jobs while it is eligible and within its load bound. If it is suspect, stopping, down, draining or
removed, its first eligible standby takes over. A standby prepares nothing, because every dispatch carries the job's
definition. It is chosen in advance so that a launch has somewhere to go before the next round of placement.

A standby is replaced only when it is down, draining or removed; dispatch skips suspect standbys anyway. Jobs carry no
data, so a new worker immediately receives the jobs that exceed other owners' bounds.

A job's owner and standbys must match its selector (job_workers.py). Such a job leaves an overloaded owner only for a
matching worker with spare capacity.

While no matching worker is eligible, assignments do not change, so a returning owner keeps its jobs. A job whose labels
match no worker has no owner.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from coordinator.common.model import Node, NodeState
from coordinator.common.model.cron import CronJob
from coordinator.core.machine.state import State
from coordinator.core.placement.planner import Planner
from coordinator.core.placement.projection import RingFactory, is_draining, ring_member
from coordinator.core.placement.ring import Ring, name_position
from coordinator.core.placement.shares import band_around, divide_by_weight
from coordinator.features.cron.launches.job_workers import selector_of
from coordinator.features.cron.machine.tables import JOBS

JobAssignment = tuple[str, str, tuple[str, ...]]
"""(job id, owner, standbys in order of preference)."""
STANDBYS_PER_JOB = 2


def place_jobs(planner: Planner, state: State) -> list[JobAssignment]:
    """Return (job id, owner, standbys) for each job whose workers must change."""
    return JobPlacer(state, planner.get_ring).decide()


class JobPlacer:
    """Computes one round of job placement."""

    def __init__(self, state: State, get_ring: RingFactory) -> None:
        self._selectors = {job.id: selector_of(state, job) for job in JOBS.of(state).values()}
        self._jobs = sorted(JOBS.of(state).values(), key=lambda job: (not self._selectors[job.id].is_selective, job.id))
        """All jobs in placement order. The selective ones come first, because fewer workers can take them."""
        self._by_id = {job.id: job for job in self._jobs}
        self._nodes: dict[str, Node] = dict(sorted(state.nodes.items()))
        self._members = {
            node.id: ring_member(node) for node in self._nodes.values() if node.may_run_jobs and not is_draining(node)
        }
        self._ring_factory = get_ring
        self._ring: Ring | None = None
        self._matching = {
            selector: frozenset(name for name in self._members if selector.matches(self._nodes[name]))
            for selector in set(self._selectors.values())
        }
        """The eligible workers of each selector."""
        self._paused = state.settings.rebalance_paused
        weights = [member.weight for member in self._members.values()]
        self._owned: Counter[str] = Counter()
        self._standby_jobs: Counter[str] = Counter()
        self._owned_max = self._bounds(weights, len(self._jobs))
        standbys = sum(self._standbys_wanted(job) for job in self._jobs)
        self._standby_jobs_max = self._bounds(weights, standbys)

    def _bounds(self, weights: list[float], total: int) -> dict[str, int]:
        shares = divide_by_weight(weights, [float(max(total, 1))] * len(weights), float(total)) if weights else []
        return {name: band_around(share).high for name, share in zip(self._members, shares, strict=True)}

    def _eligible(self, job: CronJob) -> frozenset[str]:
        """Return the ids of the workers that may run jobs, are not draining and match the job's selector."""
        return self._matching[self._selectors[job.id]]

    def _standbys_wanted(self, job: CronJob) -> int:
        return min(STANDBYS_PER_JOB, max(0, len(self._eligible(job)) - 1))

    def decide(self) -> list[JobAssignment]:
        """Return the assignments that must change."""
        if not self._members or not self._jobs:
            return []
        owners = self._choose_owners()
        changes = []
        kept = {job.id: self._kept_standbys(job, owners[job.id]) for job in self._jobs}
        for standbys in kept.values():
            self._standby_jobs.update(standbys)
        for job in self._jobs:
            standbys = kept[job.id]
            while len(standbys) < self._standbys_wanted(job) and owners[job.id]:
                standbys.append(self._choose_standby(job, owners[job.id], standbys))
            if (owners[job.id], tuple(standbys)) != (job.owner, job.standbys):
                changes.append((job.id, owners[job.id], tuple(standbys)))
        return changes

    def _choose_owners(self) -> dict[str, str]:
        owners = {job.id: job.owner for job in self._jobs if job.owner in self._eligible(job)}
        self._owned.update(owners.values())
        if not self._paused:
            for job_id in self._over_bound(owners):
                self._owned[owners.pop(job_id)] -= 1
        for job in self._jobs:
            if job.id not in owners:
                owners[job.id] = self._new_owner(job)
                self._owned[owners[job.id]] += 1
        return owners

    def _over_bound(self, owners: dict[str, str]) -> list[str]:
        """Return the jobs to move off overloaded owners, choosing those farthest from the owner on the ring."""
        by_owner: dict[str, list[str]] = {}
        for job_id, owner in sorted(owners.items()):
            by_owner.setdefault(owner, []).append(job_id)
        leaving: list[str] = []
        for owner, job_ids in sorted(by_owner.items()):
            excess = len(job_ids) - self._owned_max[owner]
            if excess > 0:
                ring = self._get_ring()
                movable = [job_id for job_id in job_ids if self._is_movable(job_id, owner)]
                far = sorted(movable, key=lambda job_id: (-ring.distance(name_position(job_id), owner), job_id))
                leaving += far[:excess]
        return leaving

    def _is_movable(self, job_id: str, owner: str) -> bool:
        """Return whether the job needs no labels or another matching worker has spare capacity."""
        job = self._by_id[job_id]
        others = self._eligible(job) - {owner}
        has_room = any(self._owned[name] < self._owned_max[name] for name in others)
        return has_room or not self._selectors[job_id].is_selective

    def _new_owner(self, job: CronJob) -> str:
        eligible = self._eligible(job)
        if not eligible:
            # Keep an unavailable owner that has the labels, since it may return.
            owner = self._nodes.get(job.owner)
            stays = owner is not None and self._selectors[job.id].matches(owner)
            return job.owner if stays and owner is not None and owner.state is not NodeState.LEFT else ""
        if job.owner and job.owner not in eligible:
            candidates = [name for name in job.standbys if name in eligible]
            if candidates:
                return candidates[0]
        return self._pick(job, lambda name: self._owned[name] < self._owned_max[name], frozenset(), frozenset())

    def _kept_standbys(self, job: CronJob, owner: str) -> list[str]:
        kept = [name for name in job.standbys if name != owner and self._can_be_standby(job, name)]
        return kept[: self._standbys_wanted(job)] if self._eligible(job) else kept

    def _can_be_standby(self, job: CronJob, name: str) -> bool:
        node = self._nodes.get(name)
        if node is None or not self._selectors[job.id].matches(node):
            return False
        return node.state is NodeState.ACTIVE and not is_draining(node)

    def _choose_standby(self, job: CronJob, owner: str, standbys: list[str]) -> str:
        taken = frozenset((owner, *standbys))
        domains = frozenset(ring_member(self._nodes[name]).domain for name in taken if name in self._nodes)
        name = self._pick(job, lambda name: self._standby_jobs[name] < self._standby_jobs_max[name], taken, domains)
        self._standby_jobs[name] += 1
        return name

    def _pick(
        self, job: CronJob, has_room: Callable[[str], bool], taken: frozenset[str], domains: frozenset[str]
    ) -> str:
        """Pick a worker from the ring, preferring an unused zone or machine first and spare capacity second."""
        ring, position, members = self._get_ring(), name_position(job.id), self._members
        free = self._eligible(job) - taken
        tests: tuple[Callable[[str], bool], ...] = (
            lambda name: name in free and members[name].domain not in domains and has_room(name),
            lambda name: name in free and members[name].domain not in domains,
            lambda name: name in free and has_room(name),
            lambda name: name in free,
        )
        for test in tests:
            if any(test(name) for name in free):
                found = ring.first(position, test)
                if found is not None:
                    return found[1]
        raise AssertionError(f"job {job.id}: no candidate left despite enough eligible workers")

    def _get_ring(self) -> Ring:
        if self._ring is None:
            self._ring = self._ring_factory(tuple(self._members.values()))
        return self._ring
