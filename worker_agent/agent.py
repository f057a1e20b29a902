"""The worker daemon: builds the components, starts them, and shuts them down in order.

    discovery --masters--> driver <--> session machine          from the leader: leases, assignments, dispatches
                             |---> assignment tracker --> assignment.bin
                             |---> launcher --> cron runs
                             |---> shards: replicas, stores <-- replication --> other workers
                                     ^---- gRPC StateService <-- clients
    shards <-- owners of tasks, dispatcher <-- gRPC TaskService <-- clients
    owners <--> executor --> handler processes                  with --app
    HTTP /health, /metrics <-- status of all components

Startup begins in foundation.py. It then binds the servers, registers their addresses with discovery, and opens the
session.

Shutdown stops and reports the runs, sends Goodbye to the leader, deregisters, and closes the servers. It takes at most
`step_grace_s`, twice `stop_grace_s` and a few seconds, even if no other node responds.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.machine_share import MachineShare
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.discovery import make_discovery
from coordinator.common.discovery.interface import Discovery, Registration
from coordinator.common.discovery.telemetry import ConsulCollector, with_consul_state
from coordinator.common.model import UNSET_MS, WallMs
from coordinator.common.model.clock import CLOCK_OFFSET_WARN_S, LEASE_MARGIN
from coordinator.common.rpc.workers import InProcessWorker
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.build import build_version
from coordinator.common.runtime.endpoints import local_address
from coordinator.common.runtime.http.server import HttpServer
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import Activity, next_tick
from coordinator.common.tls import audit, certificates
from coordinator.common.tls.credentials import Credentials
from coordinator.features.auth.access.guard import Guard
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.auth.tokens.verifier import TokenVerifier
from worker_agent.cluster.blobs.backup import BlobBackups
from worker_agent.cluster.blobs.bucket import S3Bucket
from worker_agent.cluster.blobs.collector import BlobCollector
from worker_agent.cluster.blobs.service import BlobService
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.cron.launcher import Launcher, LaunchStats
from worker_agent.cluster.cron.service import LaunchService
from worker_agent.cluster.replication.interface import ReplicaRole
from worker_agent.cluster.replication.transport import Replication
from worker_agent.cluster.session.assignments import AssignmentTracker, Stored
from worker_agent.cluster.session.driver import SessionDriver
from worker_agent.cluster.session.interface import End, SessionTimeouts
from worker_agent.cluster.session.key_cache import KeyCache
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.shards.context import replica_settings
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.upkeep import DiskUpkeep
from worker_agent.cluster.state.jobless_loops import JoblessLoops
from worker_agent.cluster.state.service import StateService
from worker_agent.cluster.state.upkeep import Upkeep
from worker_agent.cluster.telemetry.health import (
    WorkerStatus,
    health_document,
    health_parts,
    heartbeat_metrics,
    make_registry,
)
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.cluster.telemetry.probes import WORKER_PATH, HealthProbes
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.cluster.telemetry.reporter import MetricsReporter
from worker_agent.cluster.telemetry.speed import SpeedProbes
from worker_agent.cluster.telemetry.unserved import Unserved
from worker_agent.common.process.confinement.plan import app_directory
from worker_agent.common.process.heap import import_in_thread
from worker_agent.common.process.stop_barrier import StopBarrier
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.foundation import Foundation
from worker_agent.readiness import Readiness
from worker_agent.server import WorkerServer
from worker_agent.tasks.load.sampler import LoadSampler
from worker_agent.tasks.load.shard_rates import ShardRates
from worker_agent.tasks.load.utilization import AppLoad
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.retention import released_holders
from worker_agent.tasks.quotas.service import QuotaService
from worker_agent.tasks.releases.mirror import ReleaseMirror
from worker_agent.tasks.rpc.app import AppService
from worker_agent.tasks.rpc.callers import Callers, check_user_access
from worker_agent.tasks.rpc.deliveries import Deliveries
from worker_agent.tasks.rpc.intake import Intake
from worker_agent.tasks.rpc.issuer import Issuer
from worker_agent.tasks.rpc.schedules import ScheduleService
from worker_agent.tasks.rpc.service import TaskService
from worker_agent.tasks.sources.host import Sources
from worker_agent.tasks.state_access import check_access
from worker_agent.tasks.users.service import UserService

if TYPE_CHECKING:
    from worker_agent.tasks.gateway.server import Gateway

STORES_DIRECTORY = "shards"
HANDOFF_TIMEOUT_S = 1.0
"""How long shutdown waits for primaries to finish their in-flight writes."""
SHUTDOWN_REASON = "the worker agent is shutting down"
STATS_INTERVAL_S = 2.0
"""Interval between shard statistics reports to the leader. An idle worker takes both samples less often."""
REGISTRATION_INTERVAL_S = 5.0
"""Interval between updates of the discovery registration."""

_log = logging.getLogger(__name__)


class WorkerAgent:
    """A worker process. It runs until it is stopped or the masters permanently end its session."""

    def __init__(
        self, foundation: Foundation, *, accepted_cluster_id: str = "", share: MachineShare | None = None
    ) -> None:
        """Create an agent on a foundation that stays open until `run` has returned."""
        self._foundation = foundation
        self._config = foundation.config
        self._settings = foundation.settings
        self._clock = foundation.clock
        self._cluster_clock = foundation.cluster_clock
        self._directory = foundation.directory
        self._endpoints = foundation.endpoints
        self._credentials = foundation.credentials
        self._confinement = foundation.confinement
        self._cluster = foundation.cluster
        self._links = foundation.links
        self._executor = foundation.executor
        self._heartbeat_s = foundation.heartbeat_s
        self._slowdown = self._heartbeat_s / self._config.session.heartbeat_s
        """The factor by which this worker's heartbeats and session timeouts are slower. Above 1 for a stateless
        worker."""
        self._accepted_cluster_id = accepted_cluster_id
        self._share = share
        self._tasks_ended: StopBarrier | None = None
        self._requests_ended: StopBarrier | None = None
        self._unserved = Unserved()
        self._stop_reason = ""
        self._stop = asyncio.Event()
        self._launch_stats = LaunchStats()
        self._step_grace_s = self._settings.step_grace_s
        self._gateway: Gateway | None = None
        self._probes: HealthProbes | None = None
        self._activity = Activity()
        self._progress = (0, 0, 0)
        """The session, assignment and writes at the last heartbeat."""
        self.ready = asyncio.Event()
        """Set once the servers are listening and the session has started connecting."""
        self.grpc_address = ""
        """Advertised gRPC address, with the bound port."""
        self.http_address = ""
        """Advertised address of `/health` and `/metrics`, with the bound port."""

    def request_stop(self, reason: str, *, is_hurried: bool = False) -> None:
        """Request a graceful shutdown. A hurried one gives steps at most `stop_grace_s`. Idempotent."""
        if not self._stop.is_set():
            if is_hurried:
                self._step_grace_s = min(self._step_grace_s, self._settings.stop_grace_s)
            self._stop_reason = reason
            self._stop.set()

    async def reload(self, config: ClusterConfig) -> None:
        """Load the certificate files and apply a new Consul token. Raises ConfigError."""
        await self.ready.wait()
        await self._guard.reload()
        self._discovery.reload(config)

    async def run(self) -> End:
        """Run the worker, and return its exit status and reason.

        Raises CoordinatorError or OSError with a one-line message if startup fails.
        """
        async with AsyncExitStack() as stack:
            await self._start(stack)
            self.ready.set()
            addresses = self.grpc_address, self.http_address, self._server.links.address or "none"
            _log.info("worker %s ready: grpc=%s http=%s peer=%s", self._settings.id, *addresses)
            stop = asyncio.create_task(self._stop.wait())
            awaited: set[asyncio.Future[Any]] = {stop, self._driver.ended}
            try:
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            finally:
                stop.cancel()
            if not self._driver.ended.done():
                _log.info("stopping: %s", self._stop_reason)
                await self._server.mark_not_serving()
                # Stop the runs before sending Goodbye, which allows the leader to restart them elsewhere.
                self._launcher.decline_all(SHUTDOWN_REASON)
                await asyncio.gather(self._launcher.stop_all(SHUTDOWN_REASON), self._drain_tasks())
                await self._shards.hand_off(HANDOFF_TIMEOUT_S)
                self._driver.stop(self._stop_reason)
            self._stop.set()
            return await self._driver.ended

    # Startup

    async def _start(self, stack: AsyncExitStack) -> None:
        credentials = self._credentials
        discovery = self._discovery = make_discovery(self._config)
        if "gateway" in self._endpoints:  # While the app is still loading.
            await import_in_thread("worker_agent.tasks.gateway.server")
        if self._executor is not None:
            self._probes = HealthProbes(self._config.health, self._executor, lambda: self._status().verdict)
        node = self._build_components(discovery, self._foundation.stored, credentials)
        stack.push_async_callback(self._guard.stop)
        await self._guard.start()
        stack.push_async_callback(self._tokens.close)
        self._tokens.start_polling()
        if self._issuer:
            stack.push_async_callback(self._issuer.close)
            self._issuer.start_polling()
        if credentials is None or credentials.identity.role is certificates.Role.WORKER:
            stack.push_async_callback(self._keys.stop)
            await self._keys.start()
        await self._foundation.wait_until_loaded()
        grpc_bound = await self._server.start(self._endpoints.get("peer"))
        self.grpc_address = node.grpc_address = self._endpoints["grpc"].advertised(grpc_bound)
        if not self._settings.stateless:
            self._cluster.worker_connections.local = InProcessWorker(self.grpc_address, self._state.ask)
            self._links.set_own(self.grpc_address, self._server.links)
        # Closed a second time, because calls can be forwarded until the server has stopped.
        stack.push_async_callback(self._state.close)
        stack.push_async_callback(self._quotas.close)
        stack.push_async_callback(self._server.stop)
        stack.push_async_callback(self._replication.close)
        stack.push_async_callback(self._shards.close)
        stack.push_async_callback(self._intake.arguments.close)
        stack.push_async_callback(self._owners.close)
        stack.push_async_callback(self._state.close)
        loops = self._upkeep, self._jobless_loops, self._disk, self._blob_collector, self._sources
        stack.push_async_callback(_start_tasks(*(each.run() for each in loops)))
        if not self._settings.stateless:
            catalog = self._cluster.task_router.catalog
            mirror = ReleaseMirror(self._foundation.releases, self._cluster.master_connections, catalog)
            stack.push_async_callback(_start_tasks(self._speed.run(), mirror.run()))
        readiness = Readiness(self._cluster, self._status)
        stack.push_async_callback(_start_tasks(readiness.run()))
        registry = make_registry(self._status)
        registry.register(ConsulCollector(discovery))
        registry.register(self._owners.metrics)
        registry.register(self._histograms)
        parts = health_parts(self._status) | {"ready": readiness.respond}
        http = HttpServer(self._endpoints["http"].bind, self._health, registry, parts, on_refusal=audit.refused)
        self._membership_path = http.exclusive_path(WORKER_PATH)
        http_bound = await http.start()
        self.http_address = node.http_address = self._endpoints["http"].advertised(http_bound)
        stack.push_async_callback(http.stop)
        gateway_address = await self._start_gateway(credentials)
        stack.push_async_callback(self._close_gateway)
        await discovery.start()
        stack.push_async_callback(discovery.stop)
        await discovery.register(self._registration())
        stack.push_async_callback(
            _start_tasks(
                self._sampler.run(self._activity, self._heartbeat_s),
                self._refresh_registration(discovery),
                self._report_shard_stats(),
            )
        )
        sampling = self._reporter.run(
            self._directory,
            self._config.monitoring.interval_s,
            budgets=self._quotas.measure_budgets,
            expiring_tokens=self._tokens.expiring,
        )
        stack.push_async_callback(_start_tasks(sampling))
        if self._share:
            self._tasks_ended = await in_thread(StopBarrier, self._directory.parent, "tasks")
            stack.callback(self._tasks_ended.close)
            self._requests_ended = await in_thread(StopBarrier, self._directory.parent, "requests")
            stack.callback(self._requests_ended.close)
        await self._launcher.start()
        stack.push_async_callback(self._launcher.stop)
        self._driver.start()
        stack.push_async_callback(self._driver.close)
        if self._probes is not None:
            probing = self._probes.run(local_address(grpc_bound), local_address(http_bound), self._heartbeat_s)
            stack.push_async_callback(_start_tasks(probing))
        if self._executor is not None:
            self._executor.start(
                self._sampler,
                incarnation=node.incarnation,
                grpc_address=self.grpc_address,
                gateway_address=gateway_address,
            )

    async def _start_gateway(self, credentials: Credentials | None) -> str:
        """Start the HTTP gateway and return its address, or "" if this worker has none."""
        if (endpoint := self._endpoints.get("gateway")) is None:
            return ""
        from worker_agent.tasks.gateway.server import Gateway

        self._gateway = Gateway(
            self._settings,
            self._cluster,
            self._tokens,
            self._executor,
            credentials=credentials,
            clock=self._cluster_clock,
            health=self._gateway_health,
            sign_in=self._config.sign_in,
            unserved=self._unserved,
        )
        address = await self._gateway.start(endpoint.bind, self._share.gateway_descriptors if self._share else ())
        _log.info("HTTP gateway listening on %s", address)
        return endpoint.advertised(address)

    async def _close_gateway(self) -> None:
        if self._gateway is not None:
            await self._gateway.close()

    def _build_components(
        self, discovery: Discovery, stored: Stored | None, credentials: Credentials | None
    ) -> types_pb2.Node:
        """Build the components and return the node description. The caller fills in its addresses."""
        node = types_pb2.Node(
            id=self._settings.id,
            zone=self._settings.zone,
            weight=self._settings.weight,
            version=build_version(),
            incarnation=secrets.token_hex(8),
            labels=dict(self._settings.labels),
            min_in_sync=self._config.state.min_in_sync,
            is_stateless=self._settings.stateless,
        )
        if self._share and self._share.first_worker_id != node.id:
            node.first_worker = self._share.first_worker_id
        # --accept-cluster transfers the data to the new cluster, so the old one is rejected from now on.
        cluster_id = self._accepted_cluster_id or ("" if stored is None else stored.cluster_id)
        self._session = WorkerSession(
            node,
            self._config.name,
            random.Random(),
            cluster_id=cluster_id,
            # Generations are log indexes of one cluster. Two restores of the same backup start from the same index.
            generation=stored.assignment.generation if stored and stored.cluster_id == cluster_id else 0,
            times=SessionTimeouts().slowed(self._slowdown),
        )
        self._assignments = AssignmentTracker(stored, self._config.state.min_in_sync)
        state = self._config.state
        self._links.slowdown = self._session.slowdown
        self._shards = Shards(
            node.id,
            self._directory / STORES_DIRECTORY,
            self._clock,
            state,
            replica_settings(self._config),
            self._session.has_lease,
            lambda report: self._driver.report_replica(report),
            lambda shard, is_serving: self._owners.on_serving(shard, is_serving),
            lambda address: self._state.expect(address),
            self._accepted_cluster_id,
            slowdown=self._session.lateness.slowdown,
            on_repaired=lambda shard: self._owners.on_repaired(shard),
        )
        self._replication = Replication(
            node.id,
            self._config.name,
            self._links,
            on_connected=self._shards.on_connected,
            on_lost=self._shards.on_lost,
            on_message=self._shards.on_message,
        )
        self._shards.attach(self._replication)
        self._speed = SpeedProbes(
            self._shards.directory,
            self._links,
            self._activity,
            slow_s=state.slow_replica_s,
            peers=self._probed_peers,
            is_out=lambda: self._session.is_slow,
        )
        masters = self._cluster.master_connections
        self._keys = KeyCache(masters, self._directory, lambda: self._session.cluster_id)
        grants = Grants(self._keys.current, self._cluster_clock, self._config.tasks.lease_s)
        self._state = StateService(self._shards, state, node.id, credentials, partial(check_access, grants))
        self._upkeep = Upkeep(self._shards, self._state.core, state)
        self._jobless_loops = JoblessLoops(self._shards, lambda: self._cluster.task_router.catalog.current)
        self._disk = DiskUpkeep(self._shards)
        self._state.core.disk_levels = self._shards.disk_levels
        self._launcher = self._make_launcher()
        launches = LaunchService(self._launcher, self._settings.id)
        router, core = self._cluster.task_router, self._state.core
        self._owners = Owners(
            node.id,
            self._config,
            self._shards,
            core,
            router.catalog,
            self._cluster.quotas.policy_cache,
            grants,
            self._cluster_clock,
        )
        self._sources = Sources(self._config.tasks.sources, self._shards, self._cluster.task_router)
        self._issuer = Issuer(self._config.sign_in, self._clock) if self._config.sign_in.issuer else None
        identify_issued = self._issuer.identify if self._issuer else None
        self._tokens = TokenVerifier(self._cluster.internal.sync_tokens, self._clock, masters.digests, identify_issued)
        callers = Callers(self._tokens, grants, self._cluster.task_router.catalog, self._config.tasks)
        deliveries = Deliveries(self._cluster.internal.send_state, self._cluster_clock)
        self._intake = Intake(self._owners, router, callers, self._cluster.quotas, deliveries, self._config.tasks)
        self._owners.start(self._intake)

        def instance_weight(instance_id: str) -> float:
            return credentials.policy.message.weights.get(instance_id, 1.0) if credentials else 1.0

        self._quotas = QuotaService(self._shards, self._cluster.quotas, self._cluster_clock, grants)
        self._guard = Guard(
            self._config, node.id, credentials, cluster_id=lambda: self._session.cluster_id, masters=masters
        )
        blobs = self._build_blobs()
        sdk = SdkSettings.from_config(self._config, app_directory(self._config, node.id))
        forget = self._executor.forget if self._executor else None
        self._server = WorkerServer(
            self._endpoints["grpc"].bind,
            credentials,
            self._state,
            self._replication,
            launches,
            TaskService(self._owners, router, callers, self._intake, instance_weight, self._unserved),
            self._quotas,
            ScheduleService(self._owners, core.send, router, callers, arguments=self._intake.arguments),
            BlobService(blobs, callers.identify, partial(check_user_access, self._owners)),
            UserService(core, blobs, self._owners, self._disk, sdk, forget, has_issuer=bool(self._issuer)),
            AppService(self._executor, node.id, store=self._foundation.releases, storage=self._foundation.archives),
            self._guard,
            self._foundation.relays,
        )
        recorded = self._executor.recorded if self._executor else RecordedMetrics(self._clock.monotonic())
        observations = recorded.observations, self._owners.metrics.observations
        self._histograms = HistogramReporter(self._cluster_clock, observations)
        self._reporter = MetricsReporter(
            self._clock,
            recorded,
            self._owners,
            lambda: self._certificate_expires_ms,
            lambda: self._upkeep.users_near_limit,
            self._histograms,
        )
        self._sampler = LoadSampler(self._reporter, self._executor.app_load if self._executor else AppLoad)
        self._driver = SessionDriver(
            session=self._session,
            assignments=self._assignments,
            shards=self._shards,
            launcher=self._launcher,
            discovery=discovery,
            clock=self._cluster_clock,
            assignment_path=self._foundation.assignment_path,
            metrics=self._on_heartbeat,
            reporter=self._reporter,
            masters=masters,
            credentials=credentials,
            contact=self._foundation.contact,
        )
        return node

    def _build_blobs(self) -> BlobRows:
        settings, bucket = self._config.blobs, None
        if settings.url != "embedded" and not self._settings.stateless:
            bucket = S3Bucket(settings.url, lambda: self._session.cluster_id)
        rows = BlobRows(self._state.core, bucket, settings, self._cluster_clock)
        self._state.external = BlobBackups(rows)
        released = partial(released_holders, self._cluster.task_router.statuses)
        self._blob_collector = BlobCollector(lambda: self._shards.shards, rows, released)
        return rows

    def _make_launcher(self) -> Launcher:
        session = self._config.session
        return Launcher(
            self._directory,
            self._settings,
            self._settings.id,
            self._clock,
            self._on_launch_report,
            has_lease=lambda: self._session.has_lease(self._clock.monotonic()),
            # Use half of the leader's lease margin. The other half covers the kill and clock drift.
            lease_grace_s=0.5 * session.session_lease_s * (LEASE_MARGIN - 1.0),
            tasks=self._cluster.tasks,
            router=self._cluster.task_router,
            confinement=self._confinement,
            app_variables=self._executor.releases.job_variables if self._executor else None,
        )

    def _registration(self) -> Registration:
        held = self._assignments.views
        meta = {
            "cluster": self._config.name,
            "grpc_address": self.grpc_address,
            "http_address": self.http_address,
            "jobs": str(len(self._assignments.jobs_owned)),
            "primaries": str(sum(shard.role is ReplicaRole.PRIMARY for shard in held)),
            "shards": str(len(held)),
            "version": build_version(),
            "weight": f"{self._settings.weight:g}",
            "zone": self._settings.zone,
        }
        return Registration(
            service=self._config.discovery.consul.worker_service,
            id=self._settings.id,
            grpc_address=self.grpc_address,
            http_address=self.http_address,
            tags=(self._settings.zone,) if self._settings.zone else (),
            meta=tuple(sorted(meta.items())),
            health_path=self._membership_path,
            layers=self._probes.discovery_checks() if self._probes else (),
        )

    # Background tasks

    async def _refresh_registration(self, discovery: Discovery) -> None:
        """Keep the shard and job counts in Consul up to date."""
        registered = self._registration()
        while discovery.consul_state is not None:
            await next_tick(REGISTRATION_INTERVAL_S)
            current = self._registration()
            if current != registered:
                await discovery.register(current)
                registered = current

    async def _report_shard_stats(self) -> None:
        """Report shard statistics to the leader periodically."""
        loop = asyncio.get_running_loop()
        rates = ShardRates(self._state.core.operations, lambda place: self._shards.locate(place).shard_id, loop.time())
        while True:
            await self._activity.next_tick(self._slowdown * STATS_INTERVAL_S)
            report = self._upkeep.add_to(await self._shards.stats())
            self._jobless_loops.add_to(report)
            rates.add_to(report, loop.time())
            self._driver.report_stats(report)
            if report.copies or any(stats.copy_rows for stats in report.shards):
                self._activity.note()

    @property
    def _certificate_expires_ms(self) -> WallMs:
        return self._credentials.expires_ms if self._credentials else UNSET_MS

    async def _probed_peers(self) -> Collection[str]:
        """Return the addresses of the workers that share a shard with this one, or of all while it is out."""
        if self._session.is_slow:
            return await self._foundation.shard_workers()
        return self._replication.open_addresses()

    def _gateway_health(self) -> str:
        """Return the worker's health, unless it reaches no primary and can therefore answer no request."""
        if self._links.broken and (table := self._cluster.task_router.calls.map.cached):
            if {target.address for _, _, target in table.targets()} <= self._links.broken:
                return "unhealthy"
        return str(self._health()[1]["status"])

    def _node_metrics(self) -> session_pb2.NodeMetrics:
        metrics = session_pb2.NodeMetrics()
        metrics.CopyFrom(self._sampler.latest)
        metrics.open_streams = self._server.open_calls
        metrics.write_ms = self._state.core.write_times.mean_ms(asyncio.get_running_loop().time())
        metrics.rejected_per_s = self._state.core.admission.rejected.per_s(asyncio.get_running_loop().time())
        metrics.refuses_turns = self._owners.refuses_turns
        metrics.running_launches = self._launcher.running
        metrics.is_in_maintenance = self._discovery.is_in_maintenance
        if self._executor is not None:
            metrics.running_tasks, metrics.accepts_tasks = self._executor.running, self._executor.accepts_tasks
            metrics.app_error = self._executor.app_error
            metrics.block_note = self._executor.block_note
            self._executor.fill_report(metrics.app_report)
        metrics.certificate_expires_unix_ms = self._certificate_expires_ms
        metrics.confinement_gaps.extend(self._confinement.gaps)
        if self._executor is not None and (gap := self._executor.sandboxes.gap):
            metrics.confinement_gaps.append(gap)
        metrics.source_problems.extend(self._sources.problems)
        metrics.peer_address = self._server.links.address
        metrics.unreachable_peer_ports.update(self._links.unreachable_ports())
        metrics.unreachable_peers.extend(sorted(self._links.broken))
        metrics.relayed_peers.extend(sorted(self._foundation.relays.detours))
        metrics.unwritable_shards = sum(bool(shard.problem) for shard in self._shards.shards)
        metrics.disk_level = self._disk.level if self._shards.shards else 0
        if abs(skew_ms := self._cluster_clock.skew_ms) > 1000 * CLOCK_OFFSET_WARN_S:
            metrics.clock_skew_ms = skew_ms
        return metrics

    def _on_heartbeat(self) -> session_pb2.NodeMetrics:
        status = self._status()
        progress = status.sessions_opened, status.generation, sum(each.last_sequence for each in self._shards.shards)
        if progress != self._progress or status.metrics.running_tasks or status.metrics.running_launches:
            self._progress = progress
            self._activity.note()
        if self._executor is not None:
            self._executor.set_maintenance(status.metrics.is_in_maintenance)
        if self._probes is not None:
            self._probes.publish(status.verdict)
        self._speed.fill(status.metrics)
        status.metrics.unserved_ms = self._unserved.take_ms(asyncio.get_running_loop().time())
        return heartbeat_metrics(status)

    async def _drain_tasks(self) -> None:
        """Finish the steps in flight. The gateway stays open meanwhile, because it may be streaming their output."""
        leaving = [self._gateway.leave()] if self._gateway else []
        await asyncio.gather(*leaving, *([self._executor.drain(self._step_grace_s)] if self._executor else []))
        if self._tasks_ended:
            await self._tasks_ended.arrive(self._step_grace_s)
        await self._close_gateway()
        if self._requests_ended:
            await self._requests_ended.arrive(self._settings.stop_grace_s)

    def _on_launch_report(self, report: session_pb2.LaunchReport) -> None:
        self._launch_stats.count(report)
        self._driver.report_launch(report)

    def _status(self) -> WorkerStatus:
        shards = self._shards.shards
        return WorkerStatus(
            worker_id=self._settings.id,
            zone=self._settings.zone,
            version=build_version(),
            phase=self._session.phase,
            leader_id=self._session.leader_id,
            lease_left_s=self._session.lease_until - self._clock.monotonic(),
            sessions_opened=self._driver.sessions_opened,
            generation=self._assignments.generation,
            metrics=self._node_metrics(),
            queue_depth=self._launcher.waiting,
            output_bytes=self._launcher.outputs.stored_bytes,
            reports_pending=len(self._launcher.pending_reports()),
            jobs_owned=self._assignments.jobs_owned,
            jobs_standing_by=self._assignments.jobs_standing_by,
            jobs_failing=frozenset(self._launch_stats.failing),
            replicas_by_role=Counter(view.role for view in self._assignments.views),
            shards_by_state=Counter(shard.state for shard in shards),
            launches_by_outcome=self._launch_stats.by_outcome,
            handoffs=self._shards.handoffs,
            scrub=self._shards.scrub_stats,
            scrub_age_s=self._shards.scrub_age_s,
            corrupt_shards=sum(bool(shard.integrity.corruption) for shard in shards),
            write_problem=next((f"shard {each.shard_id}: {each.problem}" for each in shards if each.problem), ""),
            storage_problem=self._driver.storage_problem,
            is_stopping=self._stop.is_set(),
            checks=self._probes.checks if self._probes else {},
            dependencies=self._probes.dependencies if self._probes else {},
            executor_problem=self._executor.problem if self._executor else "",
        )

    def _health(self) -> tuple[int, dict[str, Any]]:
        status = replace(self._status(), tasks_waiting=self._owners.waiting, resources=self._reporter.resources)
        code, document = health_document(status, self._clock.wall_ms())
        return code, with_consul_state(document, self._discovery.consul_state)


def _start_tasks(*coroutines: Coroutine[Any, Any, None]) -> Callable[[], Awaitable[None]]:
    """Start background tasks and return a function that cancels and awaits them."""
    tasks = BackgroundTasks(lambda _, error: _log.error("background task failed", exc_info=error))
    for coroutine in coroutines:
        tasks.spawn(coroutine)
    return tasks.close
