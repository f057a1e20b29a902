"""Describe one pool of one dispatcher: statistics for callers, and samples for the leader. No I/O.

Invariant: a report costs time in proportion to the lanes and the running attempts, and never to the queued tasks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial
from statistics import fmean
from typing import NamedTuple

from coordinator.api.v1.metrics_pb2 import PoolSamples
from coordinator.api.v1.task_pb2 import ClassStats, PoolStats
from coordinator.common.metrics.registry import Subject
from coordinator.common.metrics.samples import Sample
from coordinator.fleet.tasks.model import CLASSES, Priority
from worker_agent.tasks.dispatcher.counts import DEAD_EXPIRED, DELAYED, FAILING, FULL, UNADMITTED
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, Claim
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.dispatcher.queues import Lane
from worker_agent.tasks.dispatcher.reasons import why_not_started
from worker_agent.tasks.dispatcher.symptoms import report_obstacles

_PHASE_METRICS = {Phase.SERIAL: "tasks_blocked", Phase.READY: "queue_depth", Phase.RUNNING: "busy_slots"}
"""The metric that counts the tasks in each phase. Tasks in any other phase count as "tasks_delayed"."""
_RESTING_PHASES = {DELAYED: Phase.DELAYED, "waiting": Phase.SUSPENDED, "taken": Phase.TAKEN}
"""The phase that a task would have if it were in memory, by `RestingKey.kind`."""
_RESIDENT_METRICS = {FAILING: "residents_failing", FULL: "residents_nearly_full"}
"""The metric that counts residents, by `RestingKey.kind`."""
_ZERO_WHEN_IDLE = (
    *_PHASE_METRICS.values(),
    "tasks_delayed",
    "request_rate",
    "refusal_rate",
    "attempt_rate",
    "tasks_completed",
    "oldest_wait_time",
)


class _Group(NamedTuple):
    """A count of tasks that have the same priority class, pipeline stage and phase."""

    priority: Priority
    stage: str
    phase: Phase | None
    """The tasks' phase, or None for dead letters."""
    size: int


def _groups(pool: Pool) -> Iterator[_Group]:
    """Yield groups whose sizes add up to the pool's tasks, in memory or not."""
    for key, size in pool.counts.in_memory.items():
        yield _Group(priority=key.priority, stage=key.stage, phase=key.phase, size=size)
    for claim in pool.claims:
        if claim.entry.is_resident:  # It is counted as running above, but holds no slot.
            yield _Group(priority=claim.entry.priority, stage="", phase=Phase.RUNNING, size=-1)
    for resting, size in pool.counts.resting.items():
        if resting.kind not in ("expired", FAILING, FULL):
            phase = _RESTING_PHASES.get(resting.kind)
            yield _Group(priority=Priority(resting.priority), stage=resting.stage, phase=phase, size=size)


# For callers


def pool_stats(pool: Pool, now_ms: int) -> PoolStats:
    """Return the statistics of a pool's classes and instances."""
    stats = PoolStats(
        pool=pool.name,
        dispatcher_id=pool.context.worker_id,
        balancer=pool.settings.balancer,
        classes=pool.meter.totals.values(),
    )
    rows = {row.priority: row for row in stats.classes}
    for group in _groups(pool):
        _add_to_row(rows[group.priority], group)

    offers = pool.routing.offers
    for lane in pool.ready.lanes.values():
        row = rows[lane.priority]
        if not any(lane.name in offer.names for offer in offers.values()):
            stats.unoffered[lane.name] += lane.size
        # Without any instance, a task in an outage must count as ready, so that the pool is scaled up from zero.
        waits_for_provider = lane.key.is_in_outage and bool(offers)
        if waits_for_provider or pool.context.pipelines.is_backed_up(lane.head):
            row.ready -= lane.size
            row.blocked += lane.size
        else:
            row.oldest_ready_s = max(row.oldest_ready_s, (now_ms - lane.oldest.due_ms) / 1000)
    _add_instances(stats, pool)
    return stats


def _add_to_row(row: ClassStats, group: _Group) -> None:
    match group.phase:
        case None:
            row.dead += group.size
        case Phase.READY:
            row.ready += group.size
        case Phase.RUNNING:
            row.running += group.size
        case Phase.DELAYED | Phase.SUSPENDED:
            row.delayed += group.size
        case _:
            row.blocked += group.size


def _add_instances(stats: PoolStats, pool: Pool) -> None:
    running = Counter(claim.instance.id for claim in pool.claims if not claim.entry.is_resident)
    now_s = pool.context.clock.monotonic()
    weight_shares = pool.routing.weight_shares(now_s)
    for instance_id in sorted({*pool.routing.offers, *running}):
        row = stats.instances.add(
            id=instance_id, running=running[instance_id], weight_share=weight_shares.get(instance_id)
        )
        offer = pool.routing.offers.get(instance_id)
        if offer is None:
            row.excluded_reason = "disconnected"
        else:
            row.excluded_reason = pool.routing.excluded_reason(offer)
            if not row.excluded_reason and offer not in pool.routing.usable().offers:
                row.excluded_reason = "in maintenance"
            row.utilization_percent = offer.status.utilization_percent
            row.recent_attempts = pool.routing.balancer.recent_picks(instance_id, now_s)
            row.slots = offer.status.slots
            row.is_dedicated = offer.status.is_dedicated
            row.app_version = offer.status.app_version[:VERSION_CHARS_MAX]


# For the leader


class _Samples:
    """The samples of one report: for the whole pool, for each class and for each pipeline stage."""

    def __init__(self, pool: str) -> None:
        self.by_subject: dict[Subject, Sample] = {}
        self.whole = self._of(Subject("pool", pool))
        self.active_classes: set[Priority] = set()
        """The classes that have tasks or recent events."""

    def concerning(self, priority: Priority, stage: str) -> list[Sample]:
        """Return the samples that a task counts towards: those of its pool, its class and its stage, if it has one."""
        samples = [self.whole, self._of(Subject("class", CLASSES[priority].name))]
        if stage:
            samples.append(self._of(Subject("stage", stage)))
        return samples

    def _of(self, subject: Subject) -> Sample:
        if subject not in self.by_subject:
            self.by_subject[subject] = Sample(dict.fromkeys(_ZERO_WHEN_IDLE, 0))
        return self.by_subject[subject]


def pool_samples(pool: Pool, now_s: float, now_ms: int) -> PoolSamples:
    """Return a pool's metrics for the leader. Each call also advances the meters' windows."""
    samples = _Samples(pool.name)
    whole = samples.whole
    attempts = [claim for claim in pool.claims if not claim.entry.is_resident]
    whole.values["slots"] = pool.routing.usable_slots()
    whole.values["elastic_instances"] = sum(offer.status.is_elastic for offer in pool.routing.offers.values())
    _add_counts(samples, pool, attempts)
    runnable = _add_lanes(samples, pool, now_s=now_s, now_ms=now_ms)

    pool.meter.symptoms.report_failures(whole, now_s)
    pool.meter.symptoms.report_waits(whole, runnable, explain=partial(why_not_started, pool), now_ms=now_ms)
    report_obstacles(
        whole,
        pool.obstacles,
        slots_in_outage=pool.limits.slots_in_outage(),
        parked=sum(size for key, size in pool.counts.in_memory.items() if key.phase is Phase.THROTTLED),
        now_ms=now_ms,
    )
    _add_residents(whole, pool)
    _add_events(samples, pool, now_s)
    if samples.active_classes:
        whole.values["sla_time"] = 1000 * min(CLASSES[priority].sla_s for priority in samples.active_classes)
    return PoolSamples(
        pool=pool.name,
        samples=[sample.to_proto(subject) for subject, sample in samples.by_subject.items()],
        user_hashes=pool.meter.user_hashes(now_s),
        results=pool.streaks.results(now_s),
        handlers=pool.meter.progress.report(attempts, now_ms),
    )


def _add_counts(samples: _Samples, pool: Pool, attempts: list[Claim]) -> None:
    resting = pool.counts.resting
    for metric, kind in (("tasks_unstartable", UNADMITTED), ("expired_dead_letters", DEAD_EXPIRED)):
        samples.whole.values[metric] = sum(size for key, size in resting.items() if key.kind == kind)
    samples.whole.values["dead_letters"] = 0
    for group in _groups(pool):
        if group.phase is None:
            samples.whole.add("dead_letters", group.size)
            continue
        for sample in samples.concerning(group.priority, group.stage):
            sample.add(_PHASE_METRICS.get(group.phase, "tasks_delayed"), group.size)
        if group.size:
            samples.active_classes.add(group.priority)
    for claim in attempts:
        if claim.report.idle_since_unix_ms:  # It is counted as running, but has given up its slot.
            for sample in samples.concerning(claim.entry.priority, claim.entry.stage):
                sample.add("busy_slots", -1)
                sample.add("tasks_delayed", 1)


def _add_lanes(samples: _Samples, pool: Pool, *, now_s: float, now_ms: int) -> list[Lane]:
    """Subtract the tasks that more slots would not start from "queue_depth", and set "oldest_wait_time".

    Return the lanes that are held back by neither a full pipeline buffer, a provider outage nor a rate limit.
    """
    runnable = []
    for lane in pool.ready.lanes.values():
        concerned = samples.concerning(lane.priority, lane.key.stage)
        is_blocked = pool.context.pipelines.is_backed_up(lane.head)
        if is_blocked or pool.limits.is_rate_limited(lane, now_s):
            for sample in concerned:
                sample.add("queue_depth", -lane.size)
                sample.add("tasks_blocked" if is_blocked else "tasks_delayed", lane.size)
            continue
        runnable.append(lane)
        waited_ms = now_ms - lane.oldest.due_ms
        for sample in concerned:
            sample.values["oldest_wait_time"] = max(sample.values["oldest_wait_time"], waited_ms)
            if lane.head.is_resident:  # They need memory, and not slots.
                sample.add("queue_depth", -lane.size)
    return runnable


def _add_events(samples: _Samples, pool: Pool, now_s: float) -> None:
    for window in (pool.meter.rates, pool.meter.events):
        for key, total, count, elapsed_s in window.read(now_s):
            samples.active_classes.add(key.priority)
            for sample in samples.concerning(key.priority, key.stage):
                sample.add_events(key.metric, total=total, count=count, elapsed_s=elapsed_s)


def _add_residents(sample: Sample, pool: Pool) -> None:
    awake_by_size = Counter(claim.entry.memory_mb for claim in pool.claims if claim.entry.is_resident)
    waiting_by_size = Counter[int]()
    for lane in pool.ready.lanes.values():
        if lane.head.is_resident:
            waiting_by_size[lane.head.memory_mb] += lane.size
    sample.values["residents_awake"] = awake_by_size.total()
    sample.values["residents_waiting"] = waiting_by_size.total()

    sample.values["resident_instances"] = 0  # How many instances they need.
    for memory_mb, count in (awake_by_size + waiting_by_size).items():
        totals_mb = [offer.status.resident_total_mb for offer in pool.routing.usable().offers]
        capacities = [total_mb // memory_mb for total_mb in totals_mb if total_mb >= memory_mb]
        if capacities:  # A resident that is too large for every instance asks for none, because more would not help.
            sample.add("resident_instances", count / fmean(capacities))

    sample.values.update(dict.fromkeys(_RESIDENT_METRICS.values(), 0))
    for key, count in pool.counts.resting.items():
        metric = _RESIDENT_METRICS.get(key.kind)
        if count and metric:
            sample.add(metric, count)
            sample.notes[metric] = f"resident {key.stage}"
