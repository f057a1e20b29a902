"""Build `/health` and `/metrics` from a WorkerStatus.

    status      condition                                                                       HTTP
    healthy     the session is open, its lease is valid, and all checks pass                    200
    degraded    no session or lease, an unwritable shard, a failed dependency, a blocked loop   200
    starting    the application has not passed its first checks                                 503
    unhealthy   shutting down, unable to persist the assignment, or a failed local check        503

Consul polls `/health/worker`. A worker without a leader still passes: unreachable masters are not its fault, and it
must be discoverable before the masters can admit it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from coordinator.api.v1 import session_pb2
from coordinator.common.model import WallMs
from coordinator.common.runtime.health import Verdict, combine, verdict_for
from coordinator.common.runtime.http.server import Health
from worker_agent.cluster.replication.interface import ReplicaRole
from worker_agent.cluster.session.interface import Phase
from worker_agent.cluster.shards.handoff_times import HandoffTimes
from worker_agent.cluster.shards.scrub_stats import ScrubStats

PREFIX = "coordinator_worker_"


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus:
    """A snapshot of the worker's status."""

    worker_id: str
    zone: str
    version: str
    phase: Phase
    leader_id: str
    lease_left_s: float
    """Seconds until the session lease expires; 0 or less without a lease."""
    sessions_opened: int
    generation: int
    metrics: session_pb2.NodeMetrics
    jobs_owned: tuple[str, ...]
    jobs_standing_by: tuple[str, ...]
    queue_depth: int = 0
    """Launches that are due but have no process yet."""
    output_bytes: int = 0
    """Bytes of stored launch output."""
    reports_pending: int = 0
    """Unacknowledged launch reports."""
    jobs_failing: frozenset[str] = frozenset()
    """Jobs whose latest launch on this worker did not succeed."""
    replicas_by_role: Mapping[ReplicaRole, int] = field(default_factory=dict)
    shards_by_state: Mapping[str, int] = field(default_factory=dict)
    """Hosted shards, by `LocalShard.state`."""
    launches_by_outcome: Mapping[str, int] = field(default_factory=dict)
    """Finished launches, by lower-case outcome."""
    handoffs: HandoffTimes = field(default_factory=HandoffTimes)
    scrub: ScrubStats = field(default_factory=ScrubStats)
    scrub_age_s: float = 0.0
    """Seconds since the last scrub round finished, or since startup."""
    corrupt_shards: int = 0
    """Corrupt last copies that still serve their intact rows."""
    write_problem: str = ""
    """Describes one shard that cannot be written or opened; empty if there is none."""
    storage_problem: str = ""
    is_stopping: bool = False
    checks: Mapping[str, Verdict] = field(default_factory=dict)
    """The health check layers; empty without an application."""
    dependencies: Mapping[str, str] = field(default_factory=dict)
    executor_problem: str = ""
    tasks_waiting: int = 0
    """Ready tasks in this worker's dispatcher."""
    resources: Mapping[str, float] = field(default_factory=dict)
    """The latest sample of resources.py. Its CPU and memory are the worker's own; those in `metrics` are the host's."""

    @property
    def is_connected(self) -> bool:
        """True while a session is open."""
        return self.phase is Phase.OPEN

    @property
    def worker_verdict(self) -> Verdict:
        """The health of the worker without its application."""
        lease_problem = "" if self.lease_left_s > 0 else "no session lease"
        return combine(
            verdict_for("shutting down" if self.is_stopping else "", "unhealthy"),
            verdict_for(self.storage_problem, "unhealthy"),
            verdict_for(lease_problem if self.is_connected else "no session with the leader", "degraded"),
            verdict_for(self.storage if self.metrics.unwritable_shards else "", "degraded"),
        )

    @property
    def verdict(self) -> Verdict:
        """The overall health, which controls routing."""
        return combine(self.worker_verdict, *self.checks.values(), verdict_for(self.executor_problem, "degraded"))

    @property
    def storage(self) -> str:
        """A human-readable storage status."""
        count = self.metrics.unwritable_shards
        return self.storage_problem or (f"{count} shards are unwritable: {self.write_problem}" if count else "ready")


def health_document(view: WorkerStatus, now: WallMs) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status code and JSON body for `/health`."""
    verdict = view.verdict
    owned = view.jobs_owned
    document: dict[str, Any] = {
        "status": verdict.status,
        "instance_id": view.worker_id,
        "timestamp": datetime.fromtimestamp(now / 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "metrics": {
            "cpu_percent": round(view.resources.get("cpu_percent", 0.0), 1),
            "memory_percent": round(view.resources.get("memory_percent", 0.0), 1),
            "disk_percent": round(view.metrics.disk_percent, 1),
            "active_connections": view.metrics.open_streams,
            "queue_depth": view.queue_depth + view.tasks_waiting,
        },
        "services": {
            **view.dependencies,
            "masters": "connected" if view.is_connected else "connecting",
            "lease": "held" if view.lease_left_s > 0 else "none",
            "storage": view.storage,
        },
        "loops": {"running": len(owned), "healthy": sum(job not in view.jobs_failing for job in owned)},
    }
    if verdict.reasons:
        document["reasons"] = list(verdict.reasons)
    if view.metrics.confinement_gaps:
        document["confinement_gaps"] = list(view.metrics.confinement_gaps)
    if view.checks:
        document["checks"] = {name: check.status for name, check in view.checks.items()}
    return 200 if verdict.is_serving else 503, document


def health_parts(view: Callable[[], WorkerStatus]) -> dict[str, Health]:
    """Return the handlers of `/health/worker` and `/health/LAYER`."""

    def respond(verdict: Verdict, degraded_code: int) -> tuple[int, dict[str, Any]]:
        return {"healthy": 200, "degraded": degraded_code}.get(verdict.status, 503), verdict._asdict()

    def layer(name: str) -> Health:
        return lambda: respond(view().checks[name], 429)  # Consul shows 429 as a warning.

    return {"worker": lambda: respond(view().worker_verdict, 200)} | {name: layer(name) for name in view().checks}


def heartbeat_metrics(view: WorkerStatus) -> session_pb2.NodeMetrics:
    """Return the metrics and verdict to send to the leader."""
    status, reasons = view.verdict
    checks = {name: check.status for name, check in view.checks.items()}
    metrics = session_pb2.NodeMetrics(health=status, health_reasons=reasons, health_checks=checks)
    metrics.MergeFrom(view.metrics)
    return metrics


class WorkerCollector(Collector):
    """Builds the worker's Prometheus metrics on each scrape."""

    def __init__(self, view: Callable[[], WorkerStatus]) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        view = self._view()
        yield _info("build", "Worker ID, zone and version.", id=view.worker_id, zone=view.zone, version=view.version)
        yield _gauge("session_open", "1 while a session with the leader is open.", view.is_connected)
        yield _gauge("lease_left_seconds", "Seconds until the session lease expires; 0 without one.", view.lease_left_s)
        yield _counter("sessions_opened", "Sessions opened since startup.", view.sessions_opened)
        yield _gauge("assignment_generation", "Raft index of the current assignment.", view.generation)
        replicas = GaugeMetricFamily(PREFIX + "replicas", "Hosted replicas, by role.", labels=("role",))
        for role in ReplicaRole:
            replicas.add_metric((role.name.lower(),), view.replicas_by_role.get(role, 0))
        yield replicas
        shards = GaugeMetricFamily(PREFIX + "shards", "Hosted replicas, by state.", labels=("state",))
        for state, count in sorted(view.shards_by_state.items()):
            shards.add_metric((state,), count)
        yield shards
        jobs = GaugeMetricFamily(PREFIX + "jobs", "Cron jobs, by rank.", labels=("rank",))
        jobs.add_metric(("owner",), len(view.jobs_owned))
        jobs.add_metric(("standby",), len(view.jobs_standing_by))
        yield jobs
        launches = CounterMetricFamily(PREFIX + "launches", "Finished launches, by outcome.", labels=("state",))
        for state, count in sorted(view.launches_by_outcome.items()):
            launches.add_metric((state,), count)
        yield launches
        yield _gauge("unwritable_shards", "Shards whose stores reject writes.", view.metrics.unwritable_shards)
        yield _counter("scrub_rounds", "Completed scrub rounds.", view.scrub.rounds)
        yield _gauge("scrub_age_seconds", "Seconds since the last scrub round, or since startup.", view.scrub_age_s)
        yield _counter("scrub_bytes", "Bytes of rows and log records scrubbed.", view.scrub.bytes)
        yield _counter("corrupt_copies_found", "Shard copies found to be corrupt.", view.scrub.found)
        yield _counter("corrupt_copies_repaired", "Corrupt shard copies that were repaired.", view.scrub.repaired)
        yield _gauge("corrupt_shards", "Corrupt last copies that are still in service.", view.corrupt_shards)
        yield _gauge("launches_running", "Running launches.", view.metrics.running_launches)
        yield _gauge("launches_waiting", "Launches that are due but have no process yet.", view.queue_depth)
        yield _gauge("launch_output_bytes", "Bytes of stored launch output.", view.output_bytes)
        yield _gauge("launch_reports_pending", "Unacknowledged launch reports.", view.reports_pending)
        yield _gauge("open_streams", "Open gRPC calls and streams.", view.metrics.open_streams)
        yield _gauge("write_seconds", "Mean latency of recent state writes.", view.metrics.write_ms / 1_000)
        yield HistogramMetricFamily(
            PREFIX + "handoff_seconds",
            "Shard unavailability during primary handoffs from this worker.",
            buckets=view.handoffs.buckets,
            sum_value=view.handoffs.sum_s,
        )
        yield _gauge("storage_ready", "1 while the worker can persist its assignment.", not view.storage_problem)
        yield from _machine_metrics(view.metrics)


def _machine_metrics(metrics: session_pb2.NodeMetrics) -> Iterator[Metric]:
    yield _gauge("cpu_percent", "CPU usage of the host or the cgroup limit, if higher.", metrics.cpu_percent)
    yield _gauge("memory_percent", "Memory use of the host or the cgroup limit, if higher.", metrics.memory_percent)
    yield _gauge("disk_percent", "Use of the data directory's file system.", metrics.disk_percent)
    yield _gauge("resident_memory_bytes", "Resident memory of this process.", metrics.resident_memory_bytes)
    yield _gauge("network_received_bytes_per_second", "All interfaces.", metrics.network_received_bytes_per_s)
    yield _gauge("network_sent_bytes_per_second", "All interfaces.", metrics.network_sent_bytes_per_s)
    yield _gauge("disk_read_bytes_per_second", "All disks.", metrics.disk_read_bytes_per_s)
    yield _gauge("disk_written_bytes_per_second", "All disks.", metrics.disk_write_bytes_per_s)


def make_registry(view: Callable[[], WorkerStatus]) -> CollectorRegistry:
    """Create a separate registry, so that workers in one process do not share metrics."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(WorkerCollector(view))
    return registry


def _gauge(name: str, description: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(PREFIX + name, description, value=max(0.0, float(value)))


def _counter(name: str, description: str, value: int) -> CounterMetricFamily:
    return CounterMetricFamily(PREFIX + name, description, value=value)


def _info(name: str, description: str, **labels: str) -> InfoMetricFamily:
    return InfoMetricFamily(PREFIX + name, description, value=labels)
