"""Measure one pool in one dispatcher, for callers and for the leader. Pure.

A task's time to start, to its first output and to success are each observed once per run, from when it was first due.
Time that the task asked for does not count: its delay, its waits for a time, a signal or a child, and the delay of a
`RetryAfter`. Failed attempts, their backoff and throttling do count, because the caller waits through them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import fmean
from typing import TYPE_CHECKING

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.metrics_pb2 import PoolSamples
from coordinator.api.v1.task_pb2 import ClassStats, PoolStats, Task
from coordinator.features.monitoring.registry import Subject
from coordinator.features.monitoring.samples import ActiveUsers, EventWindow, Sample
from coordinator.features.tasks.model import CLASSES, RETRIED_OUTCOMES, Priority
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.progress import ProgressMeter
from worker_agent.tasks.dispatcher.queues import Phase, QueueEntry
from worker_agent.tasks.dispatcher.symptoms import SymptomMeter

if TYPE_CHECKING:
    from worker_agent.tasks.dispatcher.pool import Pool

ARRIVAL_WINDOW_S = 10.0
VERSION_CHARS_MAX = 16
FAILING = "failing"
"""In `Dispatcher.resting`, the kind of a resident that keeps failing. Its name takes the place of the stage."""
_PHASE_METRICS = {Phase.SERIAL: "tasks_blocked", Phase.READY: "queue_depth", Phase.RUNNING: "busy_slots"}
"""Tasks in any other phase count as delayed."""
_PHASE_STATS = {Phase.READY: "ready", Phase.DELAYED: "delayed", Phase.SUSPENDED: "delayed", Phase.RUNNING: "running"}
"""Tasks in any other phase count as blocked."""
_RESTING_PHASES = {"delayed": Phase.DELAYED, "waiting": Phase.SUSPENDED, "taken": Phase.TAKEN}
_ZERO_WHEN_IDLE = (*_PHASE_METRICS.values(), "tasks_delayed", "request_rate", "tasks_completed", "oldest_wait_time")


class LoadMeter:
    """Collects the events of one pool."""

    def __init__(self, pool: Pool, now_s: float) -> None:
        self._pool = pool
        self._totals = {priority: ClassStats(priority=priority) for priority in CLASSES}
        self._arrivals = EventWindow[tuple[str, Priority, str]](now_s, ARRIVAL_WINDOW_S)
        self._events = EventWindow[tuple[str, Priority, str]](now_s)
        self._users = ActiveUsers()
        self._recent_users: set[str] = set()
        self._symptoms = SymptomMeter(now_s)
        self._progress = ProgressMeter()

    def observe(self, metric: str, entry: QueueEntry, value: float) -> None:
        """Record an event."""
        window = self._arrivals if metric == "request_rate" else self._events
        window.add((metric, entry.priority, entry.stage), value)
        self._recent_users.add(entry.user)
        self._pool.dispatcher.observer(metric, entry, value)

    def on_submitted(self, entry: QueueEntry) -> None:
        """Count a new task. Waking a resident is no request."""
        if not entry.memory_mb:
            self._totals[entry.priority].submitted_total += 1
            self.observe("request_rate", entry, 1)

    def on_started(self, claim: Claim, now_ms: int) -> None:
        """Note that a task's handler has been called for the first time."""
        task, entry = claim.task, claim.entry
        # The instance's clock can be a few milliseconds off.
        task.started_unix_ms = min(max(claim.report.started_unix_ms, task.attempts[-1].started_unix_ms), now_ms)
        if entry.memory_mb:
            return
        waited_ms = max(0, task.started_unix_ms - task.latency_origin_unix_ms)
        totals, is_in_sla = self._totals[entry.priority], waited_ms <= CLASSES[entry.priority].sla_s * 1000
        totals.started_total += 1
        totals.started_in_sla_total += is_in_sla
        self.observe("wait_time", entry, waited_ms)
        self.observe("sla_percent", entry, 100 * is_in_sla)

    def on_first_output(self, claim: Claim, now_ms: int) -> None:
        """Note a task's first output."""
        claim.task.has_output = True
        self.observe("first_output_time", claim.entry, _latency_ms(claim, now_ms))

    def on_end(self, claim: Claim, result: AttemptResult, duration_ms: int, now_ms: int) -> None:
        """Record the end of an attempt, and exclude the waits that the task asked for from its latency."""
        entry, totals = claim.entry, self._totals[claim.entry.priority]
        succeeded, is_retried = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result.outcome in RETRIED_OUTCOMES
        if succeeded or is_retried or result.outcome == task_pb2.ATTEMPT_OUTCOME_REJECTED:
            self.observe("error_rate", entry, 0 if succeeded else 100)
            self._symptoms.on_result(entry.name, result)
        if succeeded or is_retried:
            service_ms = max(0, duration_ms - claim.report.provider_wait_ms)  # Or an outage would look like demand.
            totals.service_s_total += service_ms / 1000
            self.observe("service_time", entry, service_ms)
        if succeeded:
            self.observe("tasks_completed", entry, 1)
            self.observe("response_time", entry, _latency_ms(claim, now_ms))
        totals.failed_total += is_retried
        self._progress.on_end(claim, result.outcome)
        claim.task.latency_origin_unix_ms += claim.idle_ms(now_ms)
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_FAILED and 0 < result.retry_after_s < 1e10:
            claim.task.latency_origin_unix_ms += round(1000 * result.retry_after_s)

    def on_expired(self, entry: QueueEntry, task: Task) -> None:
        """Count a task that ran out of time while it was waiting."""
        self.observe("error_rate", entry, 100)
        self._symptoms.on_result(entry.name, None)
        if not task.started_unix_ms:
            self.observe("sla_percent", entry, 0)

    def _counts(self) -> Iterator[tuple[Priority, str, Phase | None, int]]:
        """Yield the number of tasks by class, stage and phase. Dead letters have no phase."""
        for (priority, stage, phase), count in self._pool.counts.items():
            if phase is not None:
                yield Priority(priority), stage, phase, count
        for claim in self._pool.claims:
            if claim.entry.memory_mb:  # A resident holds no slot.
                yield claim.entry.priority, "", Phase.RUNNING, -1
        for key, count in self._pool.dispatcher.resting.items():
            pool, number, kind, stage = key.split(" ")
            if pool == self._pool.name and kind not in ("expired", FAILING):
                yield Priority(int(number)), stage, _RESTING_PHASES.get(kind), count

    def stats(self, now_ms: int) -> PoolStats:
        """Return the statistics of the classes and instances."""
        pool = self._pool
        stats = PoolStats(pool=pool.name, balancer=pool.settings.balancer, classes=self._totals.values())
        stats.dispatcher_id, rows = pool.dispatcher.worker_id, {row.priority: row for row in stats.classes}
        for priority, _, phase, count in self._counts():
            name = "dead" if phase is None else _PHASE_STATS.get(phase, "blocked")
            setattr(rows[priority], name, getattr(rows[priority], name) + count)
        for lane in pool.ready.lanes.values():
            row = rows[lane.priority]
            if not any(lane.name in each.names for each in pool.offers.values()):
                stats.unoffered[lane.name] += lane.size
            if (lane.is_in_outage and pool.offers) or pool.dispatcher.is_backed_up(lane.head):
                row.ready -= lane.size
                row.blocked += lane.size
            else:
                row.oldest_ready_s = max(row.oldest_ready_s, (now_ms - lane.oldest.due_ms) / 1000)
        running = Counter(claim.instance.id for claim in pool.claims if not claim.entry.memory_mb)
        for name in sorted({*pool.offers, *running}):
            each = stats.instances.add(id=name, running=running[name], excluded_reason="disconnected")
            if offer := pool.offers.get(name):
                each.slots, each.is_dedicated = offer.status.slots, offer.status.is_dedicated
                each.excluded_reason = pool.excluded_reason(offer)
                each.app_version = offer.status.app_version[:VERSION_CHARS_MAX]
        return stats

    def samples(self, now_s: float, now_ms: int) -> PoolSamples:
        """Return the metrics for the leader. The cost does not depend on the number of queued tasks."""
        samples = defaultdict[Subject, Sample](lambda: Sample(dict.fromkeys(_ZERO_WHEN_IDLE, 0)))
        pool, whole = self._pool, samples[Subject("pool", self._pool.name)]

        def affected(priority: Priority, stage: str) -> list[Sample]:
            found = [whole, samples[Subject("class", CLASSES[priority].name)]]
            return [*found, samples[Subject("stage", stage)]] if stage else found

        active = set[Priority]()
        whole.values.update(slots=sum(each.status.slots for each in pool.usable_offers()), dead_letters=0)
        for priority, stage, phase, count in self._counts():
            if phase is None:
                whole.add("dead_letters", count)
                continue
            for sample in affected(priority, stage):
                sample.add(_PHASE_METRICS.get(phase, "tasks_delayed"), count)
            active.update([priority] if count else [])
        claims = [each for each in pool.claims if not each.entry.memory_mb]
        for claim in claims:
            for sample in affected(claim.entry.priority, claim.entry.stage) if claim.report.idle_since_unix_ms else ():
                sample.add("busy_slots", -1)
                sample.add("tasks_delayed", 1)
        runnable = []
        for lane in pool.ready.lanes.values():
            # More instances would not start these tasks any sooner, so they are not demand.
            is_blocked, is_limited = pool.dispatcher.is_backed_up(lane.head), pool.is_rate_limited(lane, now_s)
            if not is_blocked and not is_limited:
                runnable.append(lane)
            for sample in affected(lane.priority, lane.stage):
                if is_blocked or is_limited:
                    sample.add("queue_depth", -lane.size)
                    sample.add("tasks_blocked" if is_blocked else "tasks_delayed", lane.size)
                else:
                    waited_ms = now_ms - lane.oldest.due_ms
                    sample.add("queue_depth", -lane.size if lane.head.memory_mb else 0)  # They need memory, not slots.
                    sample.values["oldest_wait_time"] = max(sample.values["oldest_wait_time"], waited_ms)
        self._symptoms.report(whole, pool, runnable, now_s, now_ms)
        _report_residents(whole, pool)
        for (metric, priority, stage), total, count, elapsed_s in self._arrivals.read(now_s) + self._events.read(now_s):
            active.add(priority)
            for sample in affected(priority, stage):
                sample.add_events(metric, total, count, elapsed_s)
        if active:
            whole.values["sla_time"] = 1_000 * min(CLASSES[priority].sla_s for priority in active)
        if self._recent_users:
            self._users.add(self._recent_users, now_s)
            self._recent_users = set()
        return PoolSamples(
            pool=pool.name,
            samples=[sample.to_proto(subject) for subject, sample in samples.items()],
            user_hashes=self._users.hashes(now_s),
            handlers=self._progress.report(claims, now_ms),
        )


def _report_residents(sample: Sample, pool: Pool) -> None:
    awake = Counter(each.entry.memory_mb for each in pool.claims if each.entry.memory_mb)
    waiting = Counter[int]()
    for lane in pool.ready.lanes.values():
        if lane.head.memory_mb:
            waiting[lane.head.memory_mb] += lane.size
    sample.values.update(residents_awake=awake.total(), residents_waiting=waiting.total())
    sample.values.update(resident_instances=0, residents_failing=0)
    for memory_mb, count in (awake + waiting).items():
        # A resident that is too large for every instance asks for none, because more of them would not help.
        totals_mb = [each.status.resident_total_mb for each in pool.usable_offers()]
        if capacities := [each // memory_mb for each in totals_mb if each >= memory_mb]:
            sample.add("resident_instances", count / fmean(capacities))
    for key, count in pool.dispatcher.resting.items():
        pool_name, _, kind, name = key.split(" ")
        if count and kind == FAILING and pool_name == pool.name:
            sample.add("residents_failing", count)
            sample.notes["residents_failing"] = f"resident {name}"


def _latency_ms(claim: Claim, now_ms: int) -> int:
    return max(0, now_ms - claim.task.latency_origin_unix_ms - claim.idle_ms(now_ms))
