"""Count this worker's latencies per slice of time, for the leader. See monitoring/histograms for the protocol."""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.buckets import BUCKETS_PER_DOUBLING, Observations, bucket_of
from coordinator.common.metrics.slices import SLICE_MS, WINDOW_MS, Key, encode
from coordinator.common.model import Clock
from worker_agent.cluster.telemetry.health import PREFIX

_MODEL_MILESTONES = {"gpt_first_token_time": "first_token", "gpt_response_time": "completion"}
_EXPORTED_BUCKETS = range(bucket_of(32), bucket_of(1 << 20) + 1, BUCKETS_PER_DOUBLING // 2)


class HistogramReporter(Collector):
    """Empties its sources into heartbeats. What happens while there is no leader counts when one is back."""

    def __init__(self, cluster_clock: Clock, sources: Sequence[Observations]) -> None:
        self._clock = cluster_clock
        self._sources = sources
        self._process = secrets.randbits(64)
        self._slices: defaultdict[Key, Counter[int]] = defaultdict(Counter)
        self._unsent: set[Key] = set()
        self._model_totals: defaultdict[tuple[str, str, str], Counter[int]] = defaultdict(Counter)

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Add the slices that have changed, or all of them in a new session."""
        if heartbeat.sequence == 1:
            self._unsent = set(self._slices)
        now_ms = self._clock.wall_ms()
        for source in self._sources:
            for (metric, pool, task_class, bucket), count in source.items():
                key = Key(now_ms - now_ms % SLICE_MS, metric, pool, task_class)
                self._slices[key][bucket] += count
                self._unsent.add(key)
                if milestone := _MODEL_MILESTONES.get(metric):
                    self._model_totals[pool, task_class, milestone][bucket] += count
            source.clear()
        # Sending with the other metrics bounds the leader's work for a thousand instances.
        if self._unsent and (heartbeat.samples or heartbeat.HasField("dispatcher")):
            heartbeat.histograms.process = self._process
            heartbeat.histograms.histograms.extend(encode(key, self._slices[key]) for key in self._unsent)
            self._unsent.clear()

    def on_lease_grant(self) -> None:
        """Forget old slices, now that a leader has answered."""
        start_ms = self._clock.wall_ms() - WINDOW_MS - SLICE_MS
        for key in [key for key in self._slices if key.time_ms < start_ms and key not in self._unsent]:
            del self._slices[key]

    def collect(self) -> Iterator[Metric]:
        """Export the model calls to Prometheus. The dispatchers export the latencies of tasks."""
        labels = "pool", "class", "milestone"
        family = HistogramMetricFamily(PREFIX + "model_latency_seconds", "Duration of model calls.", labels=labels)
        for values, totals in list(self._model_totals.items()):
            counts = list(totals.items())
            buckets = [
                (f"{2 ** (last / BUCKETS_PER_DOUBLING) / 1000:.4g}", sum(count for at, count in counts if at <= last))
                for last in _EXPORTED_BUCKETS
            ]
            family.add_metric(values, [*buckets, ("+Inf", sum(count for _, count in counts))], None)
        yield family
