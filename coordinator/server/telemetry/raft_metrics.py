"""Prometheus metrics for Raft. All names start with `coordinator_`:

    last_index                      gauge      index of the last log entry
    commit_lag                      gauge      entries not yet known to be committed
    apply_lag                       gauge      committed entries not yet applied
    has_lease                       gauge      1 if this master holds the leader lease
    elections_total                 counter    elections started
    pre_votes_total                 counter    pre-vote rounds started
    journal_sync_seconds            histogram  log fsync latency, which is part of every commit
    proposals_in_flight             gauge      local proposals awaiting a result
    peer_messages_total             counter    peer messages, by `direction` (sent, received) and `type`
    peer_queued_bytes               gauge      send queue size, by `peer`
    peer_lag                        gauge      unacknowledged entries, by `peer` (leader only)
    clock_offset_seconds            gauge      local wall clock minus the median of all masters
    peer_clock_offset_seconds       gauge      a `peer`'s wall clock minus the local one
    peer_clock_uncertainty_seconds  gauge      maximum error of that offset
    refuses_to_lead                 gauge      1 if the clock offset exceeds CLOCK_OFFSET_MAX_S
    snapshot_index                  gauge      last log index in the newest snapshot, or 0
    snapshot_bytes                  gauge      size of that snapshot
    snapshot_age_seconds            gauge      age of its last entry

metrics.py exports the basic ones: term, leadership, commit and applied index, log size and connected peers.

Suggested alerts:
- `has_lease` is 0 on every master for 10 s.
- `commit_lag` on the leader grows for a minute.
- The 99th percentile of `journal_sync_seconds` exceeds 0.1.
- `peer_lag` of any peer exceeds the `snapshot_entries` setting.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from coordinator.core.raft.node import RaftNode
from coordinator.core.raft.protocol.clocks import ClockStats
from coordinator.core.raft.stats import RaftStats

PREFIX = "coordinator_"


class RaftMetrics(Collector):
    """Reads one master's Raft statistics at scrape time."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft

    def describe(self) -> Iterable[Metric]:
        """Return nothing, which stops the registry from calling `collect` at registration."""
        return ()

    def collect(self) -> Iterable[Metric]:
        """Yield the current metrics, or none if the node is stopped."""
        stats = self._raft.stats()
        if stats is None:
            return
        yield _gauge("last_index", "Index of the last log entry.", stats.last_index)
        lag = max(0, stats.last_index - stats.commit_index)
        yield _gauge("commit_lag", "Log entries not yet known to be committed.", lag)
        lag = stats.commit_index - stats.applied_index
        yield _gauge("apply_lag", "Committed entries that are not applied yet.", lag)
        yield _gauge("has_lease", "1 if this master holds the leader lease.", stats.has_lease)
        yield CounterMetricFamily(f"{PREFIX}elections", "Elections started by this master.", value=stats.elections)
        yield CounterMetricFamily(
            f"{PREFIX}pre_votes", "Pre-vote rounds started by this master.", value=stats.pre_votes
        )
        yield HistogramMetricFamily(
            f"{PREFIX}journal_sync_seconds",
            "Latency of Raft log fsyncs.",
            buckets=stats.syncs.buckets(),
            sum_value=stats.syncs.sum_s,
        )
        yield _gauge("proposals_in_flight", "Local proposals awaiting a result.", stats.proposals)
        yield from self._peers(stats)
        yield from self._clocks(stats.clocks)
        yield from self._snapshot(stats)

    @staticmethod
    def _peers(stats: RaftStats) -> Iterable[Metric]:
        messages = CounterMetricFamily(
            f"{PREFIX}peer_messages", "Messages to and from other masters.", labels=("direction", "type")
        )
        for direction, counts in (("sent", stats.traffic.sent), ("received", stats.traffic.received)):
            for kind, count in sorted(counts.items()):
                messages.add_metric((direction, kind), count)
        yield messages
        queued = GaugeMetricFamily(
            f"{PREFIX}peer_queued_bytes",
            "Bytes queued for a peer. Appends pause at 2 MiB, and the connection closes at 64 MiB.",
            labels=("peer",),
        )
        for peer, size in stats.queued_bytes.items():
            queued.add_metric((peer,), size)
        yield queued
        lag = GaugeMetricFamily(
            f"{PREFIX}peer_lag", "Entries that a peer has not acknowledged (leader only).", labels=("peer",)
        )
        for peer, entries in stats.peer_lag.items():
            lag.add_metric((peer,), entries)
        yield lag

    @staticmethod
    def _clocks(clocks: ClockStats) -> Iterable[Metric]:
        status = clocks.status
        yield _gauge("clock_offset_seconds", "Local wall clock minus the median of all masters.", status.offset_s)
        yield _gauge("refuses_to_lead", "1 if the clock is too far off to lead.", status.refuses_to_lead)
        offset = GaugeMetricFamily(
            f"{PREFIX}peer_clock_offset_seconds", "A peer's wall clock minus this master's.", labels=("peer",)
        )
        uncertainty = GaugeMetricFamily(
            f"{PREFIX}peer_clock_uncertainty_seconds",
            "Maximum error of a peer's clock offset: about half a round trip.",
            labels=("peer",),
        )
        for peer, interval in clocks.offsets.items():
            offset.add_metric((peer,), interval.middle_s)
            uncertainty.add_metric((peer,), interval.uncertainty_s)
        yield offset
        yield uncertainty

    def _snapshot(self, stats: RaftStats) -> Iterable[Metric]:
        snapshot = stats.snapshot
        yield _gauge("snapshot_index", "Last log index in the newest snapshot on disk, or 0.", snapshot.index)
        yield _gauge("snapshot_bytes", "Size of the newest snapshot on disk.", snapshot.size_bytes)
        if snapshot.index:
            age_s = max(0.0, time.time() - snapshot.state_unix_s)
            yield _gauge("snapshot_age_seconds", "Age of the newest log entry in the newest snapshot on disk.", age_s)


def _gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"{PREFIX}{name}", help_text, value=value)
