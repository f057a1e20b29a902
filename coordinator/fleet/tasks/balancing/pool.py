"""Decide which instances of a pool may receive tasks, and choose among them. The caller supplies time and randomness.

    instance                          normally    in panic mode
    healthy                           yes         yes
    degraded, or ejected              no          yes
    starting, unhealthy or draining   no          no

Panic mode begins when too few instances are routable, because the cause is then probably shared. Unlike a proxy, a
dispatcher has a queue: a task waits instead of spending its attempts on an instance that cannot run it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from statistics import fmean

from cachetools import LRUCache

from coordinator.api.v1 import dispatch_pb2
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.fleet.tasks.balancing.algorithms import (
    ALGORITHMS,
    GREEDY,
    Algorithm,
    Candidate,
    RouteRequest,
    consistent_hash,
    unit_hash,
    weights_of,
)

__all__ = ["PoolBalancer", "RouteRequest"]

SERVING = ("healthy", "degraded")
SMOOTHING = 0.2
"""Weight of the latest sample in a moving average."""
FAILURE_MS_MIN = 1_000.0
"""The minimum response time assumed for a failed attempt. Even an instant failure costs its task a retry backoff."""
FAILURE_MS_MAX = 86_400_000.0
STALE_ROUNDS = 50
"""A response time expires after this many results per instance, so trial tasks are at most 2% of the traffic."""
EJECTION_FAILURES = 5
EJECTION_S = 30.0
"""How long a failing instance is ejected (gets no tasks), multiplied by its ejections since its last success."""
EJECTION_S_MAX = 300.0
REPORT_S = 10.0
"""How long an ejection's failures are still reported. Any longer, and a dispatcher that ejected an instance late would
make the others eject it a second time for the same failures."""
FAILING_USERS_MAX = 1_000
RECENT_S = 10.0
"""The time constant of the exponential decay of `recent_picks`, an instance's count of recently assigned tasks."""
WARMTH_MIN = 0.1
PANIC_PERCENT = 50
"""The percentage of routable instances below which ejected and degraded instances receive tasks again."""


@dataclass(slots=True, eq=False)
class _Instance(Candidate):
    last_result: int = 0
    """Sequence number of its latest result; 0 for none."""
    failures: int = 0
    """Consecutive failed attempts."""
    other_failures: float = 0
    """The consecutive failed attempts on this instance that the other dispatchers report."""
    all_failures: int = 0
    """Consecutive failed attempts, including those that do not count towards an ejection."""
    failed_at_s: float = -math.inf
    reported_until_s: float = math.inf
    ejections: int = 0
    ejected_until_s: float | None = None
    warming_since_s: float = -math.inf
    excluded_reason: str = ""
    recent_picks: float = 0.0
    """An exponentially decaying count of the tasks assigned to the instance, as of `picked_at_s`."""
    picked_at_s: float = -math.inf


class PoolBalancer:
    """Chooses instances for one pool's tasks in one dispatcher, and tracks their health and response times."""

    def __init__(self, rng: Random, settings: PoolSettings | None = None) -> None:
        self._rng = rng
        self._settings = settings or PoolSettings()
        self._instances: dict[str, _Instance] = {}
        self._failing_users = LRUCache[str, tuple[str, float]](FAILING_USERS_MAX)
        """By user: the id of the instance on which attempts failed ("" for several), and when the entry expires."""
        self._picks = 0
        self._results = 0
        self._mean_ms = 0.0
        """The moving average of the response times of the pool's successful attempts."""
        self._refresh_at_s = -math.inf
        self._revision = 0
        self._warm_at_s = -math.inf

    def update(self, instance_id: str, status: dispatch_pb2.InstanceStatus, now_s: float) -> None:
        """Add an instance or replace its status."""
        is_new = instance_id not in self._instances
        if is_new:
            self._add(instance_id)
        instance = self._instances[instance_id]
        if status.health in SERVING and instance.status.health not in SERVING:
            self._start_warming(instance, now_s)
        has_other_health = _status_reason(status) != _status_reason(instance.status)
        if is_new or has_other_health or status.is_dedicated != instance.status.is_dedicated:
            self._refresh_at_s = -math.inf
        instance.status.CopyFrom(status)

    def _add(self, instance_id: str) -> None:
        # Instances that leave take their deficit along, so the level of the others drifts away from zero.
        deficits = [each.deficit for each in self._instances.values()]
        level = fmean(deficits) if deficits else 0.0
        # Without a random place in the order, all dispatchers would send their next task to the same instance.
        deficit = level + self._rng.uniform(-0.5, 0.5)
        self._instances[instance_id] = _Instance(instance_id, dispatch_pb2.InstanceStatus(), deficit=deficit)

    def remove(self, instance_id: str) -> None:
        """Forget an instance, if it is known."""
        self._instances.pop(instance_id, None)
        self._refresh_at_s = -math.inf

    def record(self, instance_id: str, response_ms: float, succeeded: bool, now_s: float, user: str = "") -> bool:
        """Record a finished attempt, and return whether it counts in the instance's stats.

        It does not if the instance is unknown, or if it failed and the user's tasks also fail on other instances.
        """
        instance = self._instances.get(instance_id)
        if instance is None:
            return False
        if succeeded:
            instance.all_failures = 0
        else:
            instance.all_failures += 1
            instance.failed_at_s = now_s
            if user and self._fails_elsewhere(user, instance_id, now_s):
                return False
        self._count(instance, response_ms, succeeded=succeeded, now_s=now_s)
        return True

    def confirm_failure(self, instance_id: str, now_s: float) -> None:
        """Count a failure that `record` blamed on the user against the instance, now that the task has succeeded.

        Otherwise, instances with the same fault would excuse each other.
        """
        instance = self._instances.get(instance_id)
        if instance is not None and instance.all_failures:
            self._count(instance, 0, succeeded=False, now_s=now_s)

    def _count(self, instance: _Instance, response_ms: float, *, succeeded: bool, now_s: float) -> None:
        """Update an instance's failures and response time. A failure never lowers that time."""
        weight = 1 if self._is_stale(instance) else SMOOTHING
        if succeeded:
            instance.failures = instance.ejections = 0
            # The averages are geometric. One task that is 100 times as long raises them 2.5-fold, and not 20-fold.
            response_ms = max(1.0, response_ms)
            self._mean_ms = (self._mean_ms or response_ms) ** (1 - SMOOTHING) * response_ms**SMOOTHING
            instance.response_ms = instance.response_ms ** (1 - weight) * response_ms**weight
        else:
            penalty_ms = min(2 * max(response_ms, instance.response_ms, self._mean_ms, FAILURE_MS_MIN), FAILURE_MS_MAX)
            instance.response_ms += weight * max(0.0, penalty_ms - instance.response_ms)
            self._record_failure(instance, now_s)
        instance.last_result = self._results = self._results + 1

    def is_failing(self, instance_id: str, now_s: float) -> bool:
        """Return whether a known instance's last two or more attempts have failed recently.

        Each further failure extends the period that counts as recent, up to EJECTION_S_MAX.
        """
        instance = self._instances[instance_id]
        if instance.all_failures < 2:
            return False
        duration_s = min(EJECTION_S * (instance.all_failures - 1), EJECTION_S_MAX)
        return now_s < instance.failed_at_s + duration_s

    def failures(self, now_s: float) -> dict[str, int]:
        """Return each failing instance's consecutive failures, for the other dispatchers."""
        instances = self._instances.values()
        return {each.id: each.failures for each in instances if each.failures and now_s < each.reported_until_s}

    def set_other_failures(self, failures: Callable[[str], float], now_s: float) -> None:
        """Record how often each instance has failed for the other dispatchers, and eject those that are now due."""
        self._refresh(now_s)
        for instance in self._instances.values():
            instance.other_failures = failures(instance.id)
            self._eject_if_due(instance, now_s)

    def pick(self, algorithm: str, free: Mapping[str, int], request: RouteRequest, now_s: float) -> str | None:
        """Choose an instance, or return None if none in `free` is routable.

        `free` maps the instances that have a slot for the task to their number of running tasks.
        """
        candidates = self._routable(free, now_s)
        if not candidates:
            return None
        choose = ALGORITHMS[algorithm]
        if request.avoid:
            candidates = _best_for_retry(candidates, request.avoid)
        if now_s < self._warm_at_s and len(candidates) > 1:
            candidates = self._apply_slow_start(candidates, choose, request, now_s)
        chosen = choose(candidates, request, self._rng) if len(candidates) > 1 else candidates[0]
        chosen.last_pick = self._picks = self._picks + 1
        instance = self._instances[chosen.id]
        instance.recent_picks = self.recent_picks(chosen.id, now_s) + 1
        instance.picked_at_s = now_s
        return chosen.id

    def recent_picks(self, instance_id: str, now_s: float) -> float:
        """Return about how often a known instance was chosen in the last `RECENT_S`."""
        instance = self._instances[instance_id]
        return instance.recent_picks * math.exp((instance.picked_at_s - now_s) / RECENT_S)

    def weight_shares(
        self, algorithm: str, running: Mapping[str, int], now_s: float, *, primary: str
    ) -> dict[str, float]:
        """Return the share of the weights of each instance in `running`, or nothing if the algorithm has none."""
        candidates = self._routable(running, now_s)
        weights = weights_of(ALGORITHMS[algorithm], candidates, primary) if candidates else None
        if weights is None:
            return {}
        total = sum(weights)
        shares = {each.id: weight / total for each, weight in zip(candidates, weights, strict=True)}
        return dict.fromkeys(running, 0.0) | shares

    def excluded_reason(self, instance_id: str, now_s: float) -> str:
        """Return why an instance receives no tasks, or "" if it is routable."""
        self._refresh(now_s)
        instance = self._instances.get(instance_id)
        return "not connected" if instance is None else instance.excluded_reason

    def revision(self, now_s: float) -> int:
        """Return a number that changes whenever any `excluded_reason` does."""
        self._refresh(now_s)
        return self._revision

    def _routable(self, running_by_id: Mapping[str, int], now_s: float) -> list[_Instance]:
        """Return the instances in `running_by_id` that may receive tasks, with their `Candidate` fields updated."""
        self._refresh(now_s)
        overlooked_before = self._picks - STALE_ROUNDS * len(self._instances)
        candidates = []
        for instance_id, running in running_by_id.items():
            instance = self._instances.get(instance_id)
            if instance is not None and not instance.excluded_reason:
                instance.running = running
                instance.needs_sample = self._is_stale(instance)
                instance.is_overlooked = instance.last_pick < overlooked_before
                if not instance.last_result:
                    instance.response_ms = self._mean_ms
                candidates.append(instance)
        return candidates

    def _is_stale(self, instance: _Instance) -> bool:
        return not instance.last_result or self._results - instance.last_result > STALE_ROUNDS * len(self._instances)

    # Slow start

    def _start_warming(self, instance: _Instance, since_s: float) -> None:
        instance.warming_since_s = since_s
        self._warm_at_s = max(self._warm_at_s, since_s + self._settings.slow_start_s)

    def _apply_slow_start(
        self, candidates: list[_Instance], choose: Algorithm, request: RouteRequest, now_s: float
    ) -> list[_Instance]:
        """Randomly leave out recently started instances. The one furthest into its slow start always remains."""
        window_s = self._settings.slow_start_s
        warmths = [min(1.0, max(WARMTH_MIN, (now_s - each.warming_since_s) / window_s)) for each in candidates]
        warmest = max(warmths)
        # A fixed draw per key moves each user to the new instance once, instead of back and forth.
        draw = unit_hash(request.key) if choose is consistent_hash else self._rng.random()
        # A greedy algorithm may choose the idle newcomer whenever it can, not once in n picks: divide its odds by n.
        divisor = len(candidates) if choose in GREEDY else 1
        return [
            each
            for each, warmth in zip(candidates, warmths, strict=True)
            if draw < warmth / (warmth + (warmest - warmth) * divisor)
        ]

    # Ejection and panic mode

    def _fails_elsewhere(self, user: str, instance_id: str, now_s: float) -> bool:
        """Note a user's failure. Return whether that user's tasks also fail on other instances."""
        place, until_s = self._failing_users.get(user, ("", -math.inf))
        is_spread = now_s < until_s and place != instance_id
        self._failing_users[user] = "" if is_spread else instance_id, now_s + EJECTION_S_MAX
        return is_spread

    def _record_failure(self, instance: _Instance, now_s: float) -> None:
        self._refresh(now_s)
        instance.failures += instance.ejected_until_s is None
        self._eject_if_due(instance, now_s)

    def _eject_if_due(self, instance: _Instance, now_s: float) -> None:
        if instance.ejected_until_s is not None or instance.failures + instance.other_failures < EJECTION_FAILURES:
            return
        group = self._group(instance.status.is_dedicated)
        if sum(each.ejected_until_s is not None for each in group) < self._ejected_max(group):
            instance.ejections += 1
            instance.reported_until_s = now_s + REPORT_S
            instance.ejected_until_s = now_s + min(EJECTION_S * instance.ejections, EJECTION_S_MAX)
            self._refresh_at_s = -math.inf

    def _group(self, is_dedicated: bool) -> list[_Instance]:
        """Return the dedicated or the other instances. The thresholds for ejection and panic apply to each group."""
        return [
            each
            for each in self._instances.values()
            if each.status.is_dedicated == is_dedicated
            and each.status.health in (*SERVING, "unhealthy")
            and not each.status.is_draining
        ]

    def _ejected_max(self, group: list[_Instance]) -> int:
        return len(group) * self._settings.ejected_percent_max // 100

    def _refresh(self, now_s: float) -> None:
        """Recompute the exclusions if a status has changed or an ejection has ended."""
        if now_s < self._refresh_at_s:
            return
        self._refresh_at_s = math.inf
        self._revision += 1
        for instance in self._instances.values():
            instance.excluded_reason = _status_reason(instance.status)
        for group in (self._group(is_dedicated=False), self._group(is_dedicated=True)):
            self._apply_ejections(group, now_s)
            if 100 * sum(not each.excluded_reason for each in group) < PANIC_PERCENT * len(group):
                for instance in group:
                    if instance.status.health in SERVING:
                        instance.excluded_reason = ""

    def _apply_ejections(self, group: list[_Instance], now_s: float) -> None:
        """Exclude ejected instances. Readmit those whose time is up, and any above the cap of a pool that shrank."""
        allowed = self._ejected_max(group)
        for instance in group:
            if (until_s := instance.ejected_until_s) is None:
                continue
            if until_s > now_s and allowed:
                allowed -= 1
                self._refresh_at_s = min(self._refresh_at_s, until_s)
                if not instance.excluded_reason:
                    instance.excluded_reason = f"ejected after {EJECTION_FAILURES} consecutive failed attempts"
            else:
                instance.ejected_until_s, instance.reported_until_s = None, math.inf
                instance.failures = instance.other_failures = 0
                self._start_warming(instance, min(until_s, now_s))


def _best_for_retry(candidates: list[_Instance], failed_on: Sequence[str]) -> list[_Instance]:
    """Prefer an instance that the task has not tried, and among those one that is known to work."""
    others = [each for each in candidates if each.id != failed_on[-1]] or candidates
    untried = [each for each in others if each.id not in failed_on] or others
    return [each for each in untried if each.last_result and not each.all_failures] or untried


def _status_reason(status: dispatch_pb2.InstanceStatus) -> str:
    if status.is_draining:
        return "draining"
    if status.health == "healthy":
        return ""
    health = status.health or "starting"
    return f"{health}: {status.health_reason}" if status.health_reason else health
