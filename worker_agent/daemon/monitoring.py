"""What a worker says about itself: to the leader in heartbeats, and over HTTP in `/health` and `/metrics`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.client import AsyncClusterClient
from coordinator.common.discovery.interface import LayerCheck
from coordinator.common.discovery.telemetry import ConsulCollector, with_consul_state
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.endpoints import local_address
from coordinator.common.runtime.http.server import HttpServer
from coordinator.common.runtime.ticks import Activity
from coordinator.common.tls import audit
from worker_agent.cluster.assembly import ClusterParts
from worker_agent.cluster.context import STORES_DIRECTORY, WorkerContext, find_shard_workers
from worker_agent.cluster.load.sampler import LoadSampler
from worker_agent.cluster.load.shard_rates import ShardRates
from worker_agent.cluster.task_layer import TaskTelemetry
from worker_agent.cluster.telemetry.health import (
    WorkerStatus,
    health_document,
    health_parts,
    heartbeat_metrics,
    make_registry,
)
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.cluster.telemetry.probes import WORKER_PATH, HealthProbes
from worker_agent.cluster.telemetry.reporter import MetricsReporter
from worker_agent.cluster.telemetry.speed import SpeedProbes
from worker_agent.daemon.readiness import Readiness
from worker_agent.daemon.server import WorkerServer

if TYPE_CHECKING:
    from worker_agent.cluster.data_parts import DataParts

STATS_INTERVAL_S = 2.0
"""Interval between shard statistics reports to the leader. An idle worker reports less often."""


@dataclass(frozen=True, kw_only=True)
class HttpPort:
    """The port of `/health` and `/metrics`, and what service discovery should check there."""

    bound: str
    health_path: str
    checks: tuple[LayerCheck, ...]


class Monitoring:
    """Collects the status of the cluster's and the tasks' parts."""

    def __init__(
        self,
        context: WorkerContext,
        cluster: ClusterParts,
        tasks: TaskTelemetry,
        *,
        client: AsyncClusterClient,
        server: WorkerServer,
        is_stopping: Callable[[], bool],
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._tasks = tasks
        self._server = server
        self._is_stopping = is_stopping
        self._activity = Activity()
        self._progress = (0, 0, 0)
        """The session, assignment and writes at the last heartbeat."""

        # Measurements.
        self._histograms = HistogramReporter(context.cluster_clock, tasks.latencies)
        self.reporter = MetricsReporter(
            context.clock,
            tasks.recorded,
            dispatcher=tasks.dispatcher,
            certificate_expires_ms=lambda: context.certificate_expires_ms,
            users_near_limit=lambda: cluster.data.upkeep.users_near_limit if cluster.data else 0,
            histograms=self._histograms,
        )
        self.sampler = LoadSampler(self.reporter, tasks.app_load)
        self._speed = SpeedProbes(
            context.directory / STORES_DIRECTORY,
            context.links,
            self._activity,
            slow_s=context.config.state.slow_replica_s,
            peers=self._probed_peers,
            is_out=lambda: cluster.session.is_slow,
        )

        # Health checks.
        self._readiness = Readiness(client, self._status)
        self._probes: HealthProbes | None = None
        if tasks.application is not None:
            self._probes = HealthProbes(context.config.health, tasks.application, lambda: self._status().verdict)

    # Starting. Each method leaves on the stack what undoes it.

    def start_speed_probes(self, stack: AsyncExitStack) -> None:
        """Time the disk and the links of a worker that holds shards."""
        if not self._context.settings.stateless:
            run_in_background(stack, self._speed.run())

    async def start_http(self, stack: AsyncExitStack) -> HttpPort:
        """Serve `/health` and `/metrics`, and record the worker's HTTP address."""
        run_in_background(stack, self._readiness.run())
        registry = make_registry(self._status)
        registry.register(ConsulCollector(self._cluster.discovery))
        if self._tasks.collector is not None:
            registry.register(self._tasks.collector)
        registry.register(self._histograms)
        parts = health_parts(self._status) | {"ready": self._readiness.respond}
        endpoint = self._context.endpoints["http"]
        http = HttpServer(endpoint.bind, self._health, registry, parts, on_refusal=audit.refused)
        bound = await http.start()
        stack.push_async_callback(http.stop)
        self._cluster.node.http_address = endpoint.advertised(bound)
        return HttpPort(
            bound=bound,
            health_path=http.exclusive_path(WORKER_PATH),
            checks=self._probes.discovery_checks() if self._probes else (),
        )

    def start_sampling(self, stack: AsyncExitStack) -> None:
        """Measure the load, the shards and the resources periodically."""
        context = self._context
        run_in_background(stack, self.sampler.run(self._activity, context.heartbeat_s))
        if self._cluster.data:
            run_in_background(stack, self._report_shard_stats(self._cluster.data))
        resources = self.reporter.run(
            context.directory,
            context.config.monitoring.interval_s,
            budgets=self._tasks.measure_budgets,
            expiring_tokens=self._tasks.expiring_tokens,
        )
        run_in_background(stack, resources)

    def start_health_checks(self, stack: AsyncExitStack, *, grpc_bound: str, http_bound: str) -> None:
        """Check the worker's own ports and its app, if it runs one."""
        if self._probes is not None:
            checking = self._probes.run(local_address(grpc_bound), local_address(http_bound), self._context.heartbeat_s)
            run_in_background(stack, checking)

    # Reports

    def on_heartbeat(self) -> NodeMetrics:
        """Return the metrics for a heartbeat, and pass the worker's health on to its executor."""
        status = self._status()
        data = self._cluster.data
        writes = sum(shard.last_sequence for shard in data.shards.shards) if data else 0
        progress = status.sessions_opened, status.generation, writes
        if progress != self._progress or status.metrics.running_tasks or status.metrics.running_launches:
            self._progress = progress
            self._activity.note()
        self._tasks.on_heartbeat(status.metrics)
        if self._probes is not None:
            self._probes.publish(status.verdict)
        self._speed.fill(status.metrics)
        return heartbeat_metrics(status)

    def gateway_health(self) -> str:
        """Return the worker's health, unless it reaches no primary and can therefore answer no request."""
        broken = self._context.links.broken
        shard_map = self._context.state_calls.map.cached
        if broken and shard_map and {target.address for _, _, target in shard_map.targets()} <= broken:
            return "unhealthy"
        _, document = self._health()
        return str(document["status"])

    async def _report_shard_stats(self, data: DataParts) -> None:
        """Report shard statistics to the leader periodically."""
        loop = asyncio.get_running_loop()
        rates = ShardRates(data.state.core.operations, lambda place: data.shards.locate(place).shard_id, loop.time())
        while True:
            await self._activity.next_tick(self._context.slowdown * STATS_INTERVAL_S)
            report = data.upkeep.add_to(await data.shards.stats())
            self._tasks.fill_shard_stats(report)
            rates.add_to(report, loop.time())
            self._cluster.driver.report_stats(report)
            if report.copies or any(stats.copy_rows for stats in report.shards):
                self._activity.note()

    async def _probed_peers(self) -> Collection[str]:
        """Return the addresses of the workers that share a shard with this one, or of all while it is out."""
        if self._cluster.session.is_slow:
            return await find_shard_workers(self._context.state_calls, self._context.heartbeat_s)
        return self._cluster.data.replication.open_addresses() if self._cluster.data else ()

    def _health(self) -> tuple[int, dict[str, Any]]:
        status = replace(self._status(), tasks_waiting=self._tasks.tasks_waiting(), resources=self.reporter.resources)
        code, document = health_document(status, self._context.clock.wall_ms())
        return code, with_consul_state(document, self._cluster.discovery.consul_state)

    def _node_metrics(self) -> NodeMetrics:
        metrics = NodeMetrics()
        metrics.CopyFrom(self.sampler.latest)
        metrics.open_streams = self._server.open_calls
        metrics.peer_address = self._server.links.address
        self._cluster.fill_metrics(metrics, asyncio.get_running_loop().time())
        self._tasks.fill_metrics(metrics)
        return metrics

    def _status(self) -> WorkerStatus:
        cluster = self._cluster
        status = WorkerStatus(
            worker_id=cluster.node.id,
            zone=cluster.node.zone,
            version=cluster.node.version,
            phase=cluster.session.phase,
            leader_id=cluster.session.leader_id,
            lease_left_s=cluster.session.lease_until - self._context.clock.monotonic(),
            sessions_opened=cluster.driver.sessions_opened,
            generation=cluster.assignments.generation,
            metrics=self._node_metrics(),
            jobs_owned=cluster.assignments.jobs_owned,
            jobs_standing_by=cluster.assignments.jobs_standing_by,
            replicas_by_role=Counter(view.role for view in cluster.assignments.views),
            storage_problem=cluster.driver.storage_problem,
            is_stopping=self._is_stopping(),
            checks=self._probes.checks if self._probes else {},
            dependencies=self._probes.dependencies if self._probes else {},
            executor_problem=self._tasks.app_problem(),
        )
        return _with_data(status, cluster.data) if cluster.data else status


def _with_data(status: WorkerStatus, data: DataParts) -> WorkerStatus:
    shards = data.shards.shards
    return replace(
        status,
        queue_depth=data.launcher.waiting,
        output_bytes=data.launcher.outputs.stored_bytes,
        reports_pending=len(data.launcher.pending_reports()),
        jobs_failing=frozenset(data.launch_stats.failing),
        launches_by_outcome=data.launch_stats.by_outcome,
        shards_by_state=Counter(shard.state for shard in shards),
        handoffs=data.shards.handoffs,
        scrub=data.shards.scrub_stats,
        scrub_age_s=data.shards.scrub_age_s,
        corrupt_shards=sum(bool(shard.integrity.corruption) for shard in shards),
        write_problem=next((f"shard {each.shard_id}: {each.problem}" for each in shards if each.problem), ""),
    )
