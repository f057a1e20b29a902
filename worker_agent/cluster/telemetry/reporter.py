"""Sample this worker's metrics and attach them to its heartbeats.

Resource and handler metrics are sent once per interval, and at once to a new leader. Dispatchers report about twice a
second, because the autoscaler reacts to their queues.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

from coordinator.api.v1.metrics_pb2 import DispatcherSamples
from coordinator.api.v1.session_pb2 import Heartbeat, LeaseGrant
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import Clock
from coordinator.common.model.options import DAY_S
from coordinator.common.runtime.threads import in_thread
from coordinator.features.auth.tokens.expiry import describe_expiry
from coordinator.features.auth.tokens.model import Token
from worker_agent.base.metrics import CollectionCounter
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.cluster.telemetry.recorded import THIS_NODE, RecordedMetrics
from worker_agent.cluster.telemetry.resources import ResourceSampler

FIRST_SAMPLE_S = 2.0
DISPATCHER_INTERVAL_S_MIN = 0.4
UNANSWERED_MAX = 100


class Dispatcher(Protocol):
    """What the worker's dispatcher exchanges with the leader."""

    def samples(self) -> DispatcherSamples | None: ...

    def on_lease_grant(self, grant: LeaseGrant) -> None: ...


class MetricsReporter:
    """Builds the metric samples of heartbeats."""

    def __init__(
        self,
        clock: Clock,
        recorded: RecordedMetrics,
        dispatcher: Dispatcher | None,
        certificate_expires_ms: Callable[[], int],
        users_near_limit: Callable[[], int],
        histograms: HistogramReporter,
    ) -> None:
        self._clock = clock
        self._recorded = recorded
        self._histograms = histograms
        self._dispatcher = dispatcher
        self._certificate_expires_ms = certificate_expires_ms
        self._users_near_limit = users_near_limit
        self.resources: dict[str, float] = {}
        """The latest system metrics."""
        self._notes: dict[str, str] = {}
        self._has_news = False
        self._dispatcher_due_s = -math.inf
        self._sent_at_s: dict[int, float] = {}
        self._round_trips_ms: list[float] = []

    async def run(
        self,
        directory: Path,
        interval_s: float,
        *,
        budgets: Callable[[], Awaitable[Sample]],
        expiring_tokens: Callable[[], Sequence[Token]],
    ) -> None:
        """Sample the system metrics, the shared budgets and the expiring tokens until cancelled."""
        sampler, collections = ResourceSampler(directory), CollectionCounter()

        def sample() -> dict[str, float]:
            return sampler.sample(self._clock.monotonic())

        self.resources = await in_thread(sample)
        await asyncio.sleep(min(FIRST_SAMPLE_S, interval_s))
        while True:
            measured = await budgets()
            values, self._notes = await in_thread(sample) | measured.values, measured.notes
            if round_trips_ms := sorted(self._round_trips_ms):
                values["network_latency"] = round_trips_ms[len(round_trips_ms) // 2]
            elif "network_latency" in self.resources:  # Heartbeats can be less frequent than samples.
                values["network_latency"] = self.resources["network_latency"]
            if expires_ms := self._certificate_expires_ms():
                values["certificate_days_left"] = (expires_ms - self._clock.wall_ms()) / 1000 / DAY_S
            values["users_near_limit"] = self._users_near_limit()
            expiring = expiring_tokens()
            values["bearer_tokens_expiring"] = len(expiring)
            if expiring:
                self._notes["bearer_tokens_expiring"] = describe_expiry(expiring[0], self._clock.wall_ms())
            self._recorded.add([("", "gc_frequency", collections.take(), 1)])
            self.resources, self._round_trips_ms, self._has_news = values, [], True
            await asyncio.sleep(interval_s)

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Add the samples that are due to a heartbeat that is about to be sent."""
        now_s, is_new_session = self._clock.monotonic(), heartbeat.sequence == 1
        if is_new_session or len(self._sent_at_s) >= UNANSWERED_MAX:
            self._sent_at_s.clear()
        if is_new_session or self._has_news:
            self._has_news = False
            samples = self._recorded.samples(now_s)
            samples[THIS_NODE].values.update(self.resources)
            samples[THIS_NODE].notes.update(self._notes)
            heartbeat.samples.extend(sample.to_proto(subject) for subject, sample in samples.items())
        if self._dispatcher is not None and (is_new_session or now_s >= self._dispatcher_due_s):
            self._dispatcher_due_s = now_s + DISPATCHER_INTERVAL_S_MIN
            if dispatched := self._dispatcher.samples():
                heartbeat.dispatcher.CopyFrom(dispatched)
        self._histograms.on_heartbeat(heartbeat)
        self._sent_at_s[heartbeat.sequence] = self._clock.monotonic()

    def on_lease_grant(self, grant: LeaseGrant) -> None:
        """Record the round trip of a heartbeat, and pass on the answer to the dispatcher's samples."""
        if self._dispatcher is not None:
            self._dispatcher.on_lease_grant(grant)
        self._histograms.on_lease_grant()
        if (sent_at_s := self._sent_at_s.pop(grant.heartbeat_sequence, None)) is not None:
            self._round_trips_ms.append((self._clock.monotonic() - sent_at_s) * 1000)
