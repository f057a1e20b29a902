"""Prometheus metrics and latency histograms of this worker's dispatcher, by pool and class.

Invariant: no label names a user or a task, so the number of series does not grow with the load.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import NamedTuple

from prometheus_client import Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from coordinator.api.v1.task_pb2 import PoolStats
from coordinator.common.metrics.buckets import Observations, bucket_of
from coordinator.common.metrics.slices import SLA
from coordinator.fleet.tasks.model import CLASSES, state_name
from worker_agent.cluster.telemetry.health import PREFIX
from worker_agent.tasks.dispatcher.entries import QueueEntry

BUCKETS_S = sorted({0.005, 0.02, 0.05, 0.1, 1, 10, 3600, *(each.sla_s for each in CLASSES.values())})
_MILESTONES = {"wait_time": "start", "first_output_time": "first_output", "response_time": "completion"}


class _ClassMetric(NamedTuple):
    name: str
    field: str
    """The name of the `ClassStats` field that holds the metric's value."""
    description: str


_CLASS_METRICS = (
    _ClassMetric("tasks_ready", "ready", "Waiting tasks that only need a slot."),
    _ClassMetric("tasks_delayed", "delayed", "Waiting tasks that are not due."),
    _ClassMetric("tasks_blocked", "blocked", "Tasks held by serial order or back pressure."),
    _ClassMetric("tasks_running", "running", "Running tasks."),
    _ClassMetric("tasks_dead", "dead", "Dead letters."),
    _ClassMetric("task_oldest_ready_seconds", "oldest_ready_s", "How long the next ready task has been due."),
    _ClassMetric("tasks_submitted_total", "submitted_total", "Accepted tasks."),
    _ClassMetric("tasks_started_total", "started_total", "Tasks whose handler has started."),
    _ClassMetric("tasks_started_in_sla_total", "started_in_sla_total", "Tasks whose handler started within the SLA."),
    _ClassMetric("task_attempts_failed_total", "failed_total", "Attempts that failed, timed out or were lost."),
    _ClassMetric("task_service_seconds_total", "service_s_total", "Time spent in attempts."),
)


class TaskMetrics(Collector):
    """The Prometheus collector of the dispatcher's task metrics. It exports nothing on a worker that owns no tasks."""

    def __init__(self, stats: Callable[[], Iterable[PoolStats]]) -> None:
        self._stats = stats
        self.observations = Observations()
        """The histogram counts since the last heartbeat, which sends and clears them."""
        self._latency = Histogram(
            PREFIX + "task_latency_seconds",
            "Time from when a task was due to its handler's start, first output or completion, without its waits.",
            ("pool", "class", "milestone"),
            buckets=BUCKETS_S,
            registry=None,
        )
        self._finished = Counter(
            PREFIX + "tasks_finished", "Finished tasks.", ("pool", "class", "state"), registry=None
        )
        # Resolving labels costs more than recording a sample.
        self._latency_child = cache(self._latency.labels)
        self._finished_child = cache(lambda pool, name, state: self._finished.labels(pool, name, state_name(state)))

    def observe(self, metric: str, entry: QueueEntry, value: float) -> None:
        """Record an event of the dispatcher. The value of "finished" is the task's state."""
        class_name = CLASSES[entry.priority].name
        if metric in _MILESTONES:
            self._latency_child(entry.pool, class_name, _MILESTONES[metric]).observe(value / 1000)
            self.observations[metric, entry.pool, class_name, bucket_of(value)] += 1
        elif metric == SLA:  # Its histogram has two buckets: missed and met.
            bucket = 1 if value > 0 else 0
            self.observations[metric, entry.pool, class_name, bucket] += 1
        elif metric == "finished":
            self._finished_child(entry.pool, class_name, value).inc()

    def collect(self) -> Iterator[Metric]:
        pools = list(self._stats())
        if not pools:
            return
        yield from self._latency.collect()
        yield from self._finished.collect()
        for metric in _CLASS_METRICS:
            kind = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
            family = kind(PREFIX + metric.name, metric.description, labels=("pool", "class"))
            for stats in pools:
                for row in stats.classes:
                    family.add_metric((stats.pool, CLASSES[row.priority].name), getattr(row, metric.field))
            yield family
        slots = GaugeMetricFamily(PREFIX + "task_slots", "Slots on routable instances.", labels=("pool",))
        for stats in pools:
            routable = [instance for instance in stats.instances if not instance.excluded_reason]
            slots.add_metric([stats.pool], sum(instance.slots for instance in routable))
        yield slots
