"""Assemble the parts that make a worker a member of the cluster. agent.py starts and stops them in order.

    discovery --masters--> driver <--> session machine          from the leader: leases, assignments, dispatches
                             |---> assignment tracker --> assignment.bin
                             |---> launcher --> cron runs
                             |---> shards: replicas, stores <-- replication --> other workers
                                     ^---- state service, blobs <-- clients

Calls also go against these arrows: the shards report to the driver, for example. A lambda stands for such a call to a
part that is built later. None is made before the worker starts.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from coordinator.api.v1.session_pb2 import LaunchReport, NodeMetrics
from coordinator.api.v1.types_pb2 import Node
from coordinator.common.discovery.interface import Discovery
from coordinator.common.model.clock import CLOCK_OFFSET_WARN_S, LEASE_MARGIN
from coordinator.common.rpc.workers import InProcessWorker
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.access.guard import Guard
from coordinator.features.auth.keys.grants import Grants
from worker_agent.cluster.blobs.backup import BlobBackups
from worker_agent.cluster.blobs.bucket import S3Bucket
from worker_agent.cluster.blobs.collector import BlobCollector, Released
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.context import ASSIGNMENT_FILE, WorkerContext
from worker_agent.cluster.cron.launcher import Launcher, LaunchStats
from worker_agent.cluster.cron.service import LaunchService
from worker_agent.cluster.cron.task_launch import LaunchTask
from worker_agent.cluster.registration import Registrar
from worker_agent.cluster.replication.transport import Replication
from worker_agent.cluster.session.driver import HeartbeatObserver, SessionDriver
from worker_agent.cluster.session.interface import SessionTimeouts
from worker_agent.cluster.session.key_cache import KeyCache
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.shards.context import replica_settings
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.upkeep import DiskUpkeep
from worker_agent.cluster.state.interface import HostedShard
from worker_agent.cluster.state.service import StateService
from worker_agent.cluster.state.upkeep import Upkeep
from worker_agent.common.link.server import LinkServer

STORES_DIRECTORY = "shards"


@dataclass(frozen=True, kw_only=True)
class TaskHooks:
    """What the cluster's parts need from the side of tasks, which they may not import."""

    launch_task: LaunchTask
    """Submits the tasks of cron jobs."""
    check_grant: Callable[[Grants, Any, str], None]
    """Raises Forbidden unless a request to the State API is covered by the grant of the instance that sent it."""
    released_holders: Released
    """Returns which holders of blobs no longer need them."""
    job_variables: Callable[[], AbstractAsyncContextManager[Mapping[str, str] | None]] | None
    """Yields the environment of the app's release for a cron job. None if the worker runs no app."""


class ShardObserver(Protocol):
    """What runs on the shards whose primary is this worker."""

    def on_serving(self, shard: HostedShard, is_serving: bool) -> None: ...

    def on_repaired(self, shard: HostedShard) -> None: ...


class ClusterParts:
    """A worker's session, shards, state service, blobs and cron runs. Call `attach` before starting any of them."""

    def __init__(
        self, context: WorkerContext, discovery: Discovery, hooks: TaskHooks, *, accepted_cluster_id: str
    ) -> None:
        config = context.config
        masters = context.masters
        self._context = context
        self.discovery = discovery

        # Membership.
        self.node = _describe_node(context)
        """What the leader is told about this worker. It gets its addresses when the ports are bound."""
        self.session = _create_session(context, self.node, accepted_cluster_id)
        context.links.slowdown = self.session.slowdown
        self.assignments = context.assignments
        self.registrar = Registrar(config, discovery, self.node, self.assignments)

        # Who may call.
        self.guard = Guard(config, self.node.id, context.credentials, cluster_id=self._cluster_id, masters=masters)
        self._keys = KeyCache(masters, context.directory, self._cluster_id)
        self.grants = Grants(self._keys.current, context.cluster_clock, config.tasks.lease_s)

        # Shards, and the state in them.
        self.shards = self._create_shards(accepted_cluster_id)
        self.replication = self._create_replication()
        self.shards.attach(self.replication)
        check_grant = partial(hooks.check_grant, self.grants)
        self.state = StateService(self.shards, config.state, self.node.id, context.credentials, check_grant)
        self.state.core.disk_levels = self.shards.disk_levels
        self.upkeep = Upkeep(self.shards, self.state.core, config.state)
        self.disk = DiskUpkeep(self.shards)

        # Blobs.
        self.blobs = self._create_blobs()
        self.state.external = BlobBackups(self.blobs)
        self._blob_collector = BlobCollector(lambda: self.shards.shards, self.blobs, hooks.released_holders)

        # Cron runs.
        self.launch_stats = LaunchStats()
        self.launcher = self._create_launcher(hooks)
        self.launch_service = LaunchService(self.launcher, self.node.id)

    def attach(
        self, observer: ShardObserver, *, metrics: Callable[[], NodeMetrics], reporter: HeartbeatObserver
    ) -> None:
        """Connect what is built on top of these parts: the shards' observer, and the contents of heartbeats."""
        context = self._context
        self._observer = observer
        self.driver = SessionDriver(
            session=self.session,
            assignments=self.assignments,
            shards=self.shards,
            launcher=self.launcher,
            discovery=self.discovery,
            clock=context.cluster_clock,
            assignment_path=context.directory / ASSIGNMENT_FILE,
            metrics=metrics,
            reporter=reporter,
            masters=context.masters,
            credentials=context.credentials,
            contact=context.contact,
        )

    # Starting. Each method leaves on the stack what undoes it.

    async def start_guard(self, stack: AsyncExitStack) -> None:
        """Follow the access policy, which authorizes callers by their certificates."""
        stack.push_async_callback(self.guard.stop)
        await self.guard.start()

    async def start_keys(self, stack: AsyncExitStack) -> None:
        """Follow the keys that sign grants. An instance's certificate does not get them."""
        credentials = self._context.credentials
        if credentials is None or credentials.identity.role is Role.WORKER:
            stack.push_async_callback(self._keys.stop)
            await self._keys.start()

    def advertise(self, grpc_bound: str, links: LinkServer) -> None:
        """Record the worker's gRPC address, and let its calls to that address bypass the network."""
        context = self._context
        address = context.endpoints["grpc"].advertised(grpc_bound)
        self.node.grpc_address = address
        if not context.settings.stateless:
            context.workers.local = InProcessWorker(address, self.state.ask)
            context.links.set_own(address, links)

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Start the periodic work on the shards' rows, files and blobs."""
        run_in_background(stack, self.upkeep.run(), self.disk.run(), self._blob_collector.run())

    async def start_session(self, stack: AsyncExitStack) -> None:
        """Begin to connect to the leader. The launcher starts first, because the session reports its launches."""
        await self.launcher.start()
        stack.push_async_callback(self.launcher.stop)
        self.driver.start()
        stack.push_async_callback(self.driver.close)

    def fill_metrics(self, metrics: NodeMetrics, now_s: float) -> None:
        """Add these parts' fields to the worker's metrics. `now_s` is the time of the event loop."""
        context = self._context
        shards = self.shards.shards
        metrics.write_ms = self.state.core.write_times.mean_ms(now_s)
        metrics.rejected_per_s = self.state.core.admission.rejected.per_s(now_s)
        metrics.running_launches = self.launcher.running
        metrics.is_stopping = self.launcher.is_draining
        metrics.is_in_maintenance = self.discovery.is_in_maintenance
        metrics.certificate_expires_unix_ms = context.certificate_expires_ms
        metrics.confinement_gaps.extend(context.confinement.gaps)
        metrics.unreachable_peer_ports.update(context.links.unreachable_ports())
        metrics.unreachable_peers.extend(sorted(context.links.broken))
        metrics.relayed_peers.extend(sorted(context.relays.detours))
        metrics.unwritable_shards = sum(bool(shard.problem) for shard in shards)
        metrics.disk_level = self.disk.level if shards else 0
        skew_ms = context.cluster_clock.skew_ms
        if abs(skew_ms) > 1000 * CLOCK_OFFSET_WARN_S:
            metrics.clock_skew_ms = skew_ms

    # Building

    def _cluster_id(self) -> str:
        return self.session.cluster_id

    def _create_shards(self, accepted_cluster_id: str) -> Shards:
        context = self._context
        return Shards(
            self.node.id,
            context.directory / STORES_DIRECTORY,
            context.clock,
            settings=context.config.state,
            replica_settings=replica_settings(context.config),
            has_session_lease=self.session.has_lease,
            report=lambda report: self.driver.report_replica(report),
            on_serving=lambda shard, is_serving: self._observer.on_serving(shard, is_serving),
            on_repaired=lambda shard: self._observer.on_repaired(shard),
            on_successor=lambda address: self.state.expect(address),
            restored_cluster_id=accepted_cluster_id,
            slowdown=self.session.lateness.slowdown,
        )

    def _create_replication(self) -> Replication:
        return Replication(
            self.node.id,
            self._context.config.name,
            self._context.links,
            on_connected=self.shards.on_connected,
            on_lost=self.shards.on_lost,
            on_message=self.shards.on_message,
        )

    def _create_blobs(self) -> BlobRows:
        context = self._context
        settings = context.config.blobs
        bucket = None
        if settings.url != "embedded" and not context.settings.stateless:
            bucket = S3Bucket(settings.url, self._cluster_id)
        return BlobRows(self.state.core, bucket, settings, context.cluster_clock)

    def _create_launcher(self, hooks: TaskHooks) -> Launcher:
        context = self._context
        return Launcher(
            context.directory,
            context.settings,
            self.node.id,
            clock=context.clock,
            on_report=self._on_launch_report,
            has_lease=lambda: self.session.has_lease(context.clock.monotonic()),
            # Use half of the leader's lease margin. The other half covers the kill and clock drift.
            lease_grace_s=0.5 * context.config.session.session_lease_s * (LEASE_MARGIN - 1.0),
            launch_task=hooks.launch_task,
            confinement=context.confinement,
            app_variables=hooks.job_variables,
        )

    def _on_launch_report(self, report: LaunchReport) -> None:
        self.launch_stats.count(report)
        self.driver.report_launch(report)


def _describe_node(context: WorkerContext) -> Node:
    settings = context.settings
    node = Node(
        id=settings.id,
        zone=settings.zone,
        weight=settings.weight,
        version=build_version(),
        incarnation=secrets.token_hex(8),
        labels=dict(settings.labels),
        min_in_sync=context.config.state.min_in_sync,
        is_stateless=settings.stateless,
    )
    if context.share and context.share.first_worker_id != node.id:
        node.first_worker = context.share.first_worker_id
    return node


def _create_session(context: WorkerContext, node: Node, accepted_cluster_id: str) -> WorkerSession:
    stored = context.stored
    # --accept-cluster transfers the data to the new cluster, so the old one is rejected from now on.
    cluster_id = accepted_cluster_id or ("" if stored is None else stored.cluster_id)
    return WorkerSession(
        node,
        context.config.name,
        random.Random(),
        cluster_id=cluster_id,
        # Generations are log indexes of one cluster. Two restores of the same backup start from the same index.
        generation=stored.assignment.generation if stored and stored.cluster_id == cluster_id else 0,
        times=SessionTimeouts().slowed(context.slowdown),
    )
