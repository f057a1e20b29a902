"""A master's core Prometheus metrics, prefixed `coordinator_`. Raft and the features register additional ones.

Values that the state or Raft already hold are read at scrape time. Each master has its own registry, so tests can run
several in one process.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Iterable
from functools import cache

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from coordinator.common.model import NodeState
from coordinator.core.machine.shard_summary import summarize_shards, unserved_primaries
from coordinator.core.machine.state import Transition
from coordinator.core.raft.node import RaftNode
from coordinator.server.rpc.sessions import SessionHub
from coordinator.server.telemetry.raft_metrics import RaftMetrics
from coordinator.server.telemetry.status import is_under_replicated

CALL_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Call latency buckets, in seconds. A commit on a single host is near the low end."""
STREAMS = frozenset({"Open", "Backup", "StreamEvents", "WatchShards", "Watch", "ServerReflectionInfo"})
"""Streaming methods, whose duration depends on the caller and is not recorded."""


class MasterMetrics:
    """The metrics of one master. `/metrics` serves `registry`."""

    def __init__(self, raft: RaftNode, hub: SessionHub) -> None:
        self.registry = CollectorRegistry()
        self._leader_changes = Counter(
            "coordinator_leader_changes", "Leader changes seen by this master.", registry=self.registry
        )
        self._proposals = Counter(
            "coordinator_proposals",
            "Commands proposed by this master, by source and outcome.",
            ("source", "outcome"),
            registry=self.registry,
        )
        self._applied = Counter(
            "coordinator_applied_commands",
            "Log entries applied by this master since it started, by outcome.",
            ("outcome",),
            registry=self.registry,
        )
        self._calls = Counter(
            "coordinator_grpc_calls",
            "Completed gRPC calls, by method and status.",
            ("method", "status"),
            registry=self.registry,
        )
        self._call_seconds = Histogram(
            "coordinator_grpc_call_seconds",
            "Latency of gRPC calls, excluding streams.",
            ("method",),
            buckets=CALL_SECONDS,
            registry=self.registry,
        )
        # Resolving labels costs more than recording a value.
        self._calls_of, self._call_seconds_of = cache(self._calls.labels), cache(self._call_seconds.labels)
        self.registry.register(_StateCollector(raft, hub))
        self.registry.register(RaftMetrics(raft))
        ProcessCollector(registry=self.registry)
        raft.on_transition(self._on_transition)

    def count_call(self, method: str, status: str, seconds: float) -> None:
        """Record a completed call. `method` is "/package.Service/Method"."""
        name = method.rpartition(".")[2]
        self._calls_of(name, status).inc()
        if name.rpartition("/")[2] not in STREAMS:
            self._call_seconds_of(name).observe(seconds)

    def count_proposal(self, source: str, outcome: str, count: int) -> None:
        """Count finished proposals. `source` is "api" or "control"; `outcome` is "applied", "refusal" or an error."""
        self._proposals.labels(source, outcome).inc(count)

    def count_leader_change(self) -> None:
        """Count a leader change."""
        self._leader_changes.inc()

    def _on_transition(self, transition: Transition) -> None:
        self._applied.labels(transition.result.WhichOneof("outcome") or "installed").inc()


class _StateCollector(Collector):
    """Collects the metrics that are read at scrape time."""

    def __init__(self, raft: RaftNode, hub: SessionHub) -> None:
        self._raft = raft
        self._hub = hub

    def describe(self) -> Iterable[Metric]:
        """Return nothing, which stops the registry from calling `collect` at registration."""
        return ()

    def collect(self) -> Iterable[Metric]:
        """Yield the current metrics."""
        status = self._raft.status()
        yield _gauge("term", "Raft term.", status.term)
        yield _gauge("is_leader", "1 if this master is the leader.", self._raft.is_leader)
        yield _gauge("has_leader", "1 if this master has a leader.", self._raft.leader_id is not None)
        yield _gauge("commit_index", "Highest log index known to be committed.", status.commit_index)
        yield _gauge("applied_index", "Highest applied log index.", status.applied_index)
        yield _gauge("log_entries", "Entries in the log.", status.log_entries)
        yield _gauge("log_bytes", "Bytes of the log on disk.", status.log_bytes)
        yield _gauge("connected_peers", "Connected peer masters.", len(status.connected_peers))
        yield _gauge("sessions", "Open worker sessions.", self._hub.count)
        yield from self._state_metrics()

    def _state_metrics(self) -> Iterable[Metric]:
        state = self._raft.state
        yield _gauge("shards", "Shards.", len(state.shards))
        short = sum(is_under_replicated(shard, state) for shard in summarize_shards(state).impaired)
        yield _gauge("shards_short_of_replicas", "Shards with too few in-sync replicas.", short)
        unavailable = sum(unserved_primaries(state).values())
        yield _gauge("shards_unavailable", "Shards without a serving primary.", unavailable)
        yield _gauge("moves_in_progress", "Moves in progress.", len(state.moves))
        yield _gauge("cluster_version", "Replicated cluster version.", state.cluster_version)
        nodes = Tally(node.state for node in state.nodes.values())
        suspects = sum(node.is_suspect for node in state.nodes.values())
        by_state = GaugeMetricFamily("coordinator_nodes", "Workers by state.", labels=("state",))
        for node_state in NodeState:
            by_state.add_metric((node_state.name.lower(),), nodes[node_state])
        yield by_state
        yield _gauge("nodes_suspect", "Workers marked as suspect after missing heartbeats.", suspects)
        events = CounterMetricFamily("coordinator_events", "Events appended to the event log.")
        events.add_metric((), state.next_event_sequence - 1)
        yield events


def _gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"coordinator_{name}", help_text, value=value)
