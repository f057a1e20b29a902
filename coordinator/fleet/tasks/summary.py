"""Add up the statistics of dispatchers into one summary per pool or queue. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import groupby
from statistics import fmean
from typing import Any

from coordinator.api.v1.task_pb2 import GetPoolStatsResponse, PoolStats
from coordinator.common.model.findings import describe_incomplete
from coordinator.common.model.formatting import format_names
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY, NO_INSTANCE_ADVICE, QUEUES

IDLE_ATTEMPTS = 0.1
"""The count of recent attempts below which a pool is idle. That count decays without ever reaching zero."""
_REMOVED_TASKS_ADVICE = "If you have removed their handler or channel, delete any schedule for them, and cancel them"
"""The advice for queued tasks that no instance can run.

Schedules come first, because a schedule, such as a channel's poller, replaces each run that is cancelled.
"""


class AtLeast(int):
    """A lower bound on a count, because some shards did not answer. It prints as "205+", or as "?" if it is 0."""

    def __repr__(self) -> str:
        return f"{int(self)}+" if self else "?"

    def __add__(self, other: int) -> AtLeast:
        return AtLeast(int(self) + int(other)) if isinstance(other, int) else NotImplemented

    __radd__ = __add__


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """The task counts of one queue, summed from `ClassStats`. They are `AtLeast` if some shards did not answer."""

    pool: str
    name: str
    ready: int
    delayed: int
    blocked: int
    running: int
    dead: int
    oldest_ready_s: float
    sla_share: float | None
    """The share of tasks that started within their SLA under the current dispatchers; None if none has started."""
    silent_shards: list[int] = field(default_factory=list)
    """The shards that did not answer."""


@dataclass(frozen=True, slots=True)
class InstanceSummary:
    """One instance's slots, load and status in a pool, combined from all dispatchers."""

    id: str
    slots: int
    running: int
    excluded_reason: str
    """Why it gets no tasks; empty if it does."""
    is_dedicated: bool = False
    app_version: str = ""
    """The version of the app's code: a hash of its source files."""
    utilization_percent: float = 0.0
    """The instance's utilization as the balancers see it: averaged over about 15 s, and in steps of five."""
    weight_share: float | None = None
    """Its share of the balancer's weights, from 0 to 1; None if the balancer has no weights."""
    traffic_share: float | None = None
    """Its share of the pool's attempts in about the last 10 s; None if the pool is idle."""


@dataclass(frozen=True, slots=True)
class PoolSummary:
    """A pool's instances, task counts and problems. The counts are `AtLeast` if some shards did not answer."""

    name: str
    balancer: str
    """The pool's configured load balancing algorithm, or "" if each priority class uses its default."""
    dispatchers: list[str]
    """The shard workers that have answered."""
    instances: list[InstanceSummary]
    slots: int
    """Slots of the instances that accept tasks."""
    running: int
    waiting: int
    dead: int
    problems: list[str]
    silent_shards: list[int] = field(default_factory=list)
    """The shards that did not answer."""
    class_balancers: dict[str, str] = field(default_factory=dict)
    """The balancing algorithm by priority class, or empty if `balancer` is set.

    It lists the classes that have had tasks, or else the default class.
    """


def describe_balancers(pool: PoolSummary) -> str:
    """Name the algorithms that a pool uses, such as "least_response_time (P1), dynamic_weighted (P2)"."""
    return pool.balancer or ", ".join(f"{balancer} ({name})" for name, balancer in pool.class_balancers.items())


def summary_to_plain(summary: QueueSummary | PoolSummary) -> dict[str, Any]:
    """Convert a summary for `-o json` and `-o yaml`. An incomplete count is null, so that no script relies on it."""
    return asdict(summary, dict_factory=lambda pairs: {k: None if isinstance(v, AtLeast) else v for k, v in pairs})


def summarize_queues(stats: GetPoolStatsResponse) -> list[QueueSummary]:
    """Return the queues of each pool, in priority order."""
    return [
        _queue(group, name, stats.silent_shards)
        for group in _group(stats.pools, lambda each: each.pool)
        for name in QUEUES
    ]


def summarize_pools(stats: GetPoolStatsResponse) -> list[PoolSummary]:
    """Return the pools, sorted by name."""
    return [_pool(group, stats.silent_shards) for group in _group(stats.pools, lambda each: each.pool)]


def _queue(dispatchers: Sequence[PoolStats], name: str, silent_shards: Sequence[int]) -> QueueSummary:
    classes = [stats for each in dispatchers for stats in each.classes if CLASSES[stats.priority].queue == name]
    started = sum(stats.started_total for stats in classes)
    zero = AtLeast() if silent_shards else 0
    return QueueSummary(
        pool=dispatchers[0].pool,
        name=name,
        ready=zero + sum(stats.ready for stats in classes),
        delayed=zero + sum(stats.delayed for stats in classes),
        blocked=zero + sum(stats.blocked for stats in classes),
        running=zero + sum(stats.running for stats in classes),
        dead=zero + sum(stats.dead for stats in classes),
        oldest_ready_s=max((stats.oldest_ready_s for stats in classes), default=0.0),
        sla_share=sum(stats.started_in_sla_total for stats in classes) / started if started else None,
        silent_shards=list(silent_shards),
    )


def _pool(dispatchers: Sequence[PoolStats], silent_shards: Sequence[int]) -> PoolSummary:
    queues = [_queue(dispatchers, name, silent_shards) for name in QUEUES]
    offers = [instance for each in dispatchers for instance in each.instances]
    zero = AtLeast() if silent_shards else 0
    balancer = _first(each.balancer for each in dispatchers)
    class_balancers = {} if balancer else _class_balancers(dispatchers)
    # The dispatchers report the weights of the default class, which mean nothing to a pool without such tasks.
    has_weights = bool(balancer) or CLASSES[DEFAULT_PRIORITY].name in class_balancers
    weight_shares = _weight_shares(dispatchers) if has_weights else {}
    attempts = sum(offer.recent_attempts for offer in offers)
    is_idle = attempts < IDLE_ATTEMPTS
    instances = [
        InstanceSummary(
            id=group[0].id,
            slots=max(offer.slots for offer in group),
            running=zero + sum(offer.running for offer in group),
            excluded_reason=_first(offer.excluded_reason for offer in group),
            is_dedicated=any(offer.is_dedicated for offer in group),
            app_version=_first(offer.app_version for offer in group),
            utilization_percent=max(offer.utilization_percent for offer in group),
            weight_share=weight_shares.get(group[0].id),
            traffic_share=None if is_idle else sum(offer.recent_attempts for offer in group) / attempts,
        )
        for group in _group(offers, lambda offer: offer.id)
    ]
    answered = [each.dispatcher_id for each in dispatchers if each.dispatcher_id]
    # Every dispatcher knows all instances.
    slots = sum(each.slots for each in instances if not each.excluded_reason) if answered else zero
    problems = [describe_incomplete(silent_shards)] if silent_shards else []
    # An idle pool may have scaled to zero on purpose.
    if not slots and (ready := sum(queue.ready for queue in queues)):
        if offers:
            advice = f"see `clusterctl pools show {dispatchers[0].pool}`"
        else:
            advice = f"{NO_INSTANCE_ADVICE}. {_REMOVED_TASKS_ADVICE}"
        problems.append(f"no instance accepts tasks ({ready} ready); {advice}")
    elif unoffered := sum((Counter(each.unoffered) for each in dispatchers), Counter[str]()):
        problems.append(
            f"no instance offers {format_names(sorted(unoffered))} ({unoffered.total()} ready); start a worker whose "
            f"app has that in this pool. {_REMOVED_TASKS_ADVICE}"
        )
    return PoolSummary(
        name=dispatchers[0].pool,
        balancer=balancer,
        class_balancers=class_balancers,
        dispatchers=answered,
        instances=instances,
        slots=slots,
        running=sum(queue.running for queue in queues),
        waiting=sum(queue.ready + queue.delayed + queue.blocked for queue in queues),
        dead=sum(queue.dead for queue in queues),
        problems=problems,
        silent_shards=list(silent_shards),
    )


def _class_balancers(dispatchers: Sequence[PoolStats]) -> dict[str, str]:
    used = {stats.priority for each in dispatchers for stats in each.classes if stats.started_total}
    return {CLASSES[priority].name: CLASSES[priority].balancer for priority in sorted(used) or [DEFAULT_PRIORITY]}


def _weight_shares(dispatchers: Sequence[PoolStats]) -> dict[str, float]:
    """Average the dispatchers' weights by their traffic, because an idle one does not know who is slow."""
    traffic = []
    views = []
    for dispatcher in dispatchers:
        traffic.append(IDLE_ATTEMPTS + sum(each.recent_attempts for each in dispatcher.instances))
        views.append({each.id: each.weight_share for each in dispatcher.instances if each.HasField("weight_share")})
    instance_ids = {instance_id for view in views for instance_id in view}
    return {each: fmean([view.get(each, 0.0) for view in views], traffic) for each in instance_ids}


def _group[T](items: Iterable[T], key: Callable[[T], str]) -> list[list[T]]:
    return [list(group) for _, group in groupby(sorted(items, key=key), key)]


def _first(values: Iterable[str]) -> str:
    """Return the first non-empty string, or ""."""
    return next(filter(None, values), "")
