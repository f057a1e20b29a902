"""Combine the metrics that handler processes record, per pool and for the whole worker. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from coordinator.common.metrics.buckets import BUCKET_MAX, Observations
from coordinator.common.metrics.registry import LATENCIES, METRICS, Subject
from coordinator.common.metrics.samples import EventWindow, Sample

THIS_NODE = Subject("node")


class RecordedMetrics:
    """The last minute of events, and the gauges of the running processes."""

    def __init__(self, now_s: float) -> None:
        self._events = EventWindow[tuple[str, str]](now_s)
        self._seen: set[tuple[str, str]] = set()
        self._gauges: dict[object, list[tuple[str, str, int]]] = {}
        self.observations = Observations()
        """Emptied by the heartbeats."""
        self._notes: dict[tuple[str, str], str] = {}
        self.thinking_ms = 0.0
        """The mean thinking time at the last call of `samples`, for the load balancer."""

    def add(self, events: Iterable[tuple[str, str, float, int]]) -> None:
        """Add rows from `worker_agent.base.metrics.drain`."""
        for pool, name, total, count in events:
            if name in METRICS:  # A handler process that started after an upgrade may know more metrics.
                self._seen.add((pool, name))
                self._events.add((pool, name), total, count)

    def add_latencies(self, rows: Iterable[tuple[str, str, str, int, int]]) -> None:
        """Add rows from `worker_agent.base.metrics.drain_latencies`."""
        for name, pool, task_class, bucket, count in rows:
            if name in LATENCIES and 0 <= bucket <= BUCKET_MAX and 0 < count < 1 << 32:
                self.observations[name, pool, task_class, bucket] += count

    def set_gauges(self, process: object, gauges: list[tuple[str, str, int]]) -> None:
        """Replace a process's gauges. Pass none when it has exited."""
        self._gauges.pop(process, None)
        if gauges:
            self._gauges[process] = gauges

    def add_notes(self, notes: Iterable[tuple[str, str, str]]) -> None:
        """Add rows from `worker_agent.base.metrics.notes`."""
        self._notes.update(((pool, name), cause) for pool, name, cause in notes if name in METRICS)

    def samples(self, now_s: float) -> defaultdict[Subject, Sample]:
        """Return the samples of this worker and its pools. A rate that was once recorded falls to zero."""
        samples: defaultdict[Subject, Sample] = defaultdict(Sample)
        for (pool, name), total, count, elapsed_s in [
            *((key, 0, 0, 1) for key in self._seen),
            *self._events.read(now_s),
        ]:
            for subject in _subjects(pool):
                samples[subject].add_events(name, total, count, elapsed_s)
        for gauges in self._gauges.values():
            for pool, name, value in gauges:
                for subject in _subjects(pool):
                    samples[subject].add(name, value)
        for sample in samples.values():
            if "gpt_replies_per_min" in sample.values:
                sample.add("gpt_calls_waiting", 0)
                sample.add("gpt_calls_unanswered", 0)
        for (pool, name), cause in self._notes.items():
            for sample in map(samples.__getitem__, _subjects(pool)):
                if sample.values.get(name):
                    sample.notes[name] = cause
        self.thinking_ms = samples[THIS_NODE].values.get("gpt_thinking_time", 0)
        return samples


def _subjects(pool: str) -> tuple[Subject, ...]:
    return (THIS_NODE, Subject("pool", pool)) if pool else (THIS_NODE,)
