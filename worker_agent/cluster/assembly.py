"""Assemble the parts that make a worker a member of the cluster. agent.py starts and stops them in order.

    discovery --masters--> driver <--> session machine          from the leader: leases, assignments, dispatches
                             |---> assignment tracker --> assignment.bin
                             |---> launcher --> cron runs
                             |---> shards: replicas, stores <-- replication --> other workers
                                     ^---- state service, blobs <-- clients

data_parts.py builds the launcher, the shards and what serves them.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.api.v1.types_pb2 import Node
from coordinator.common.discovery.interface import Discovery
from coordinator.common.model.clock import CLOCK_OFFSET_WARN_S
from coordinator.common.rpc.workers import InProcessWorker
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.certificates import Role
from coordinator.features.auth.access.guard import Guard
from coordinator.features.auth.keys.grants import Grants
from worker_agent.base.link.server import LinkServer
from worker_agent.cluster.context import ASSIGNMENT_FILE, WorkerContext
from worker_agent.cluster.labels import machine_labels
from worker_agent.cluster.registration import Registrar
from worker_agent.cluster.session.driver import HeartbeatObserver, SessionDriver
from worker_agent.cluster.session.empty_hosts import NoLaunches, NoShards
from worker_agent.cluster.session.interface import SessionTimeouts
from worker_agent.cluster.session.key_cache import KeyCache
from worker_agent.cluster.session.machine import WorkerSession

if TYPE_CHECKING:
    from worker_agent.cluster.data_parts import DataParts, ShardObserver, TaskHooks


class ClusterParts:
    """A worker's session, its access control and its data. Call `attach` before starting any of them."""

    def __init__(
        self, context: WorkerContext, discovery: Discovery, hooks: TaskHooks | None, *, accepted_cluster_id: str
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

        self.data: DataParts | None = None
        """None unless the worker holds data."""
        if hooks is not None:
            from worker_agent.cluster.data_parts import DataParts

            self.data = DataParts(context, self.session, self.grants, hooks, accepted_cluster_id=accepted_cluster_id)
        self._is_draining = False

    def attach(
        self, observer: ShardObserver | None, *, metrics: Callable[[], NodeMetrics], reporter: HeartbeatObserver
    ) -> None:
        """Connect what is built on top of these parts: the shards' observer, and the contents of heartbeats."""
        context = self._context
        self.driver = SessionDriver(
            session=self.session,
            assignments=self.assignments,
            shards=self.data.shards if self.data else NoShards(),
            launcher=self.data.launcher if self.data else NoLaunches(),
            discovery=self.discovery,
            clock=context.cluster_clock,
            assignment_path=context.directory / ASSIGNMENT_FILE,
            metrics=metrics,
            reporter=reporter,
            masters=context.masters,
            credentials=context.credentials,
            contact=context.contact,
        )
        if self.data:
            assert observer is not None
            self.data.attach(observer, self.driver)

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
        if self.data and not context.settings.stateless:
            context.workers.local = InProcessWorker(address, self.data.state.ask)
            context.links.set_own(address, links)

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Start the periodic work on the shards' rows, files and blobs."""
        if self.data:
            self.data.start_upkeep(stack)

    async def start_session(self, stack: AsyncExitStack) -> None:
        """Begin to connect to the leader. The launcher starts first, because the session reports its launches."""
        if self.data:
            await self.data.launcher.start()
            stack.push_async_callback(self.data.launcher.stop)
        self.driver.start()
        stack.push_async_callback(self.driver.close)

    # Stopping

    async def drain(self, grace_s: float) -> None:
        """Tell the leader that the worker is stopping, and give the cron runs `grace_s` to finish."""
        self._is_draining = True
        if self.data:
            await self.data.launcher.drain(grace_s)

    async def stop_runs(self) -> None:
        """Stop the cron runs that remain after `drain`."""
        if self.data:
            await self.data.launcher.stop_all()

    # Reports

    def fill_metrics(self, metrics: NodeMetrics, now_s: float) -> None:
        """Add these parts' fields to the worker's metrics. `now_s` is the time of the event loop."""
        context = self._context
        if self.data:
            self.data.fill_metrics(metrics, now_s)
        metrics.is_stopping = self._is_draining
        metrics.is_in_maintenance = self.discovery.is_in_maintenance
        metrics.certificate_expires_unix_ms = context.certificate_expires_ms
        metrics.confinement_gaps.extend(context.confinement.gaps)
        metrics.unreachable_peer_ports.update(context.links.unreachable_ports())
        metrics.unreachable_peers.extend(sorted(context.links.broken))
        metrics.relayed_peers.extend(sorted(context.relays.detours))
        skew_ms = context.cluster_clock.skew_ms
        if abs(skew_ms) > 1000 * CLOCK_OFFSET_WARN_S:
            metrics.clock_skew_ms = skew_ms

    def _cluster_id(self) -> str:
        return self.session.cluster_id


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
        machine_labels=machine_labels(context.settings),
        # Generations are log indexes of one cluster. Two restores of the same backup start from the same index.
        generation=stored.assignment.generation if stored and stored.cluster_id == cluster_id else 0,
        times=SessionTimeouts().slowed(context.slowdown),
    )
