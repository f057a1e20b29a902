"""Assemble, start and stop one master: Raft, controllers, gRPC services, HTTP and discovery.

Startup acquires the data directory and ports first, so a local problem fails before the master touches its log or
becomes visible. It then starts Raft, gRPC and discovery. Shutdown runs in reverse. A leader transfers leadership while
it is still serving, so workers and clients are not left without one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from grpc import ChannelConnectivity, aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from coordinator.api.v1 import access_pb2_grpc, cluster_pb2, cluster_pb2_grpc, session_pb2, session_pb2_grpc
from coordinator.common.config.addresses import split_address
from coordinator.common.config.loader import master_settings, with_masters
from coordinator.common.config.machine_files import MachineFiles
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.discovery import make_discovery
from coordinator.common.discovery.interface import Registration
from coordinator.common.discovery.telemetry import ConsulCollector, with_consul_state
from coordinator.common.model import Clock, Members, SystemClock
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.channels import server_options
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.build import build_version
from coordinator.common.runtime.endpoints import check_master
from coordinator.common.runtime.grpc.errors import ErrorInterceptor
from coordinator.common.runtime.grpc.handlers import generic_handlers_only
from coordinator.common.runtime.http.server import HttpServer
from coordinator.common.runtime.lock import DirectoryLock
from coordinator.common.runtime.shielding import shield
from coordinator.common.runtime.stalls import StallMonitor
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import add_port, daemon_credentials
from coordinator.core.raft.node import RaftNode
from coordinator.core.serving import MetricsContext, server_parts
from coordinator.features.auth.access import guard
from coordinator.features.auth.access.server import AccessService
from coordinator.server.leader import LeaderDriver
from coordinator.server.release_check import check_later_masters, check_running_masters
from coordinator.server.rpc.base import ClusterParts
from coordinator.server.rpc.batch import BatchServicer
from coordinator.server.rpc.call_limits import AdmissionControl
from coordinator.server.rpc.cluster import ClusterServicer
from coordinator.server.rpc.context import MasterContext
from coordinator.server.rpc.forward import Forwarder, MasterChannels
from coordinator.server.rpc.request_ids import RequestIdInterceptor
from coordinator.server.rpc.sessions import SessionHub, SessionServicer
from coordinator.server.rpc.shard_feed import ShardFeed
from coordinator.server.rpc.shard_listing import ShardListing
from coordinator.server.rpc.stream_waiter import StreamWaiter
from coordinator.server.slow_leader import hand_off_while_slow
from coordinator.server.telemetry import health as health_view
from coordinator.server.telemetry.event_log import EventLog
from coordinator.server.telemetry.metrics import MasterMetrics

"""How often the health service and the discovery registration are checked against the Raft status."""
TRANSFER_TIMEOUT_S = 1.0
GRACE_S = 0.5
"""Grace period for in-flight calls at shutdown."""
STOP_TIMEOUT_S = 3.0
PROBE_TIMEOUT_S = 5.0

SERVICES = (
    *(service.full_name for service in cluster_pb2.DESCRIPTOR.services_by_name.values()),
    *(service.name for part in server_parts() for service in part.services),
    session_pb2.DESCRIPTOR.services_by_name["SessionService"].full_name,
    guard.SERVICE_NAME,
)

_log = logging.getLogger(__name__)


class MasterDaemon:
    """One master, running on the current event loop."""

    def __init__(
        self, config: ClusterConfig, self_id: str, clock: Clock | None = None, *, machine: MachineFiles | None = None
    ) -> None:
        """Load this master's certificate. Raises ConfigError if it or `self_id` is invalid."""
        self._config = config
        self._settings = master_settings(config, self_id)
        self._clock = clock or SystemClock()
        self._credentials = daemon_credentials(config, Role.MASTER, self_id)
        directory = Path(config.data_directory) / self_id
        self._lock = DirectoryLock(directory)
        self._raft = RaftNode(
            self_id=self_id,
            masters=config.masters,
            cluster_name=config.name,
            directory=directory,
            settings=config.raft,
            clock=self._clock,
            credentials=self._credentials,
            masters_changed=config.masters_changed,
        )
        self._members: Members = ()
        self._stopping = asyncio.Event()
        self._hub = SessionHub()
        self._admission = AdmissionControl(self_id)
        self._metrics = MasterMetrics(self._raft, self._hub)
        self._channels = MasterChannels(lambda: self._master.config, self._credentials)
        self._master: MasterContext = MasterContext(
            config=config,
            self_id=self_id,
            raft=self._raft,
            clock=self._clock,
            channel=self._channels.channel,
            started_ms=self._clock.wall_ms(),
            stopping=self._stopping,
            heartbeat=lambda node_id: self._driver.heartbeat(node_id),
            starved=lambda: self._driver.control.starved() if self._driver.control else [],
            placement_plan=lambda: self._driver.control.plan() if self._driver.control else None,
            is_damped=lambda: self._driver.control.is_damped() if self._driver.control else False,
            credentials=self._credentials,
            machine=machine or MachineFiles(),
            count_proposal=self._metrics.count_proposal,
        )
        access = self._master.shared(AccessService)
        self._guard = guard.Guard(config, self_id, self._credentials, fetch=access.GetAccessPolicy)
        self._raft.on_transition(lambda _: self._guard.on_state_change())
        self._raft.on_transition(lambda transition: self._follow_members(transition.state.members))
        self._usage = health_view.UsageMeter(Path(config.data_directory))
        self._discovery = make_discovery(config)
        self._raft.on_transition(lambda transition: self._follow_cluster_id(transition.state.cluster_id))
        self._metrics.registry.register(ConsulCollector(self._discovery))
        self._event_waiter = StreamWaiter(self_id, self._raft, self._stopping)
        self._event_log = EventLog(self._raft, self._event_waiter)
        self._shard_waiter = StreamWaiter(self_id, self._raft, self._stopping)
        self._shard_listing = ShardListing(self._master.budget)
        self._shard_feed = ShardFeed(self._raft, self._shard_listing, self._shard_waiter)
        self._driver: LeaderDriver = LeaderDriver(
            master=self._master,
            hub=self._hub,
            channels=self._channels,
            discovery=self._discovery,
            on_fatal=self._on_fatal,
        )
        metrics = MetricsContext(
            self._master,
            self._metrics.registry,
            lambda: self._raft.state,
            lambda: self._driver.is_running,
            self._raft.on_transition,
        )
        for part in server_parts():
            part.register_metrics(metrics)
        posts = {path: partial(post, self._master) for part in server_parts() for path, post in part.http_posts.items()}
        expositions = [partial(render, self._master) for part in server_parts() for render in part.expositions]
        self._http = HttpServer(
            self._settings.http_bind or self._settings.http_address,
            self._health_document,
            self._metrics.registry,
            posts=posts,
            expositions=expositions,
            on_refusal=audit.refused,
        )
        self._health = health.aio.HealthServicer()
        self._server: aio.Server | None = None
        self._tasks = BackgroundTasks(lambda _, error: self._on_fatal(error))
        self._failure: asyncio.Future[None] | None = None
        self._published: tuple[bool, bool, str] | None = None
        """The last published (is_ready, is_leader, leader_id)."""
        self._logged_leader = "", 0
        """The last logged (leader_id, term)."""

    # Lifecycle

    async def start(self) -> None:
        """Start serving and join the cluster. On CoordinatorError or OSError, nothing is left running."""
        await in_thread(check_master, self._settings, self._config.masters)
        await check_running_masters(self._config, self._settings.id, self._credentials)
        self._failure = asyncio.get_running_loop().create_future()
        try:
            self._lock.acquire()
            self._server = self._make_server()
            await self._http.start()
            await self._guard.start()
            await self._raft.start()
            self._follow_members(self._raft.state.members)
            self._raft.fatal.add_done_callback(self._on_raft_fatal)
            await self._server.start()
            self._follow_cluster_id(self._raft.state.cluster_id)
            await self._discovery.start()
            own = (self._watch(), self._log_stalls(), self._admission.measure_queue(self._probe_own_port))
            for work in (*own, *(run(self._master) for part in server_parts() for run in part.tasks)):
                self._tasks.spawn(work)
            self._tasks.spawn(hand_off_while_slow(self._raft, self._channels))
            self._tasks.spawn(check_later_masters(self._master, self._channels))
        except BaseException:
            await self._shut_down()
            raise
        _log.info(
            "master %s of cluster %s listening: gRPC %s, peers %s, HTTP %s",
            self._settings.id,
            self._config.name,
            self._settings.grpc_address,
            self._settings.peer_address,
            self._settings.http_address,
        )

    def _follow_members(self, members: Members) -> None:
        if members is not self._members and members:
            self._members, self._master.config = members, with_masters(self._config, members, self._settings.id)

    def _make_server(self) -> aio.Server:
        """Create the gRPC server and bind its port, without starting it."""
        interceptors = (
            ErrorInterceptor(self._metrics.count_call),
            self._guard.interceptor,
            self._admission,
            RequestIdInterceptor(lambda: self._raft.state),
        )
        server = aio.server(interceptors=interceptors, options=server_options())
        parts = ClusterParts(
            master=self._master,
            driver=self._driver,
            forwarder=Forwarder(self._master, self._channels),
            channels=self._channels,
            event_log=self._event_log,
            shard_listing=self._shard_listing,
            shard_feed=self._shard_feed,
            discovery=self._discovery,
            admission=self._admission,
        )
        sessions = SessionServicer(
            self._hub,
            self._config.name,
            self._driver.redirect_unless_leading,
            self._master.budget,
            lambda: self._master.raft.state,
        )
        batches = BatchServicer(self._master, interceptors[1:], self._metrics.count_call)
        generic = generic_handlers_only(server, batches.services)
        cluster_pb2_grpc.add_BatchServiceServicer_to_server(batches, generic)
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(ClusterServicer(parts), generic)
        for part in server_parts():
            for service in part.services:
                service.add_to_server(self._master.shared(service.servicer), generic)
        session_pb2_grpc.add_SessionServiceServicer_to_server(sessions, generic)
        access_pb2_grpc.add_DaemonAccessServiceServicer_to_server(self._guard, generic)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, generic)
        reflection.enable_server_reflection((*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
        address = self._settings.grpc_bind or self._settings.grpc_address
        require_free(address)
        if add_port(server, address, self._credentials) == 0:
            raise CoordinatorError(_bind_error(address, "gRPC cannot bind it"))
        return server

    async def reload(self, config: ClusterConfig) -> None:
        """Load the certificate files and apply a new Consul token. Raises ConfigError."""
        await self._guard.reload()
        self._discovery.reload(config)

    async def wait_failed(self) -> None:
        """Wait for a fatal error and raise it."""
        if self._failure is None:
            raise AssertionError("wait_failed before start")
        await shield(self._failure)

    async def stop(self) -> None:
        """Transfer leadership, close sessions and streams, and close the log, within STOP_TIMEOUT_S."""
        self._stopping.set()
        self._wake_streams()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._health.enter_graceful_shutdown()
                await self._transfer_leadership()
                await self._shut_down()
        except TimeoutError:
            _log.warning("master %s did not stop cleanly within %g s", self._settings.id, STOP_TIMEOUT_S)

    def _wake_streams(self) -> None:
        self._event_waiter.wake()
        self._shard_waiter.wake()

    async def _transfer_leadership(self) -> None:
        if not self._raft.is_leader or sum(each.is_voter for each in self._raft.members) == 1:
            return
        try:
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                await self._raft.transfer_leadership(None)
                await self._master.wait_for_leader(TRANSFER_TIMEOUT_S)
        except (CoordinatorError, TimeoutError) as error:
            _log.info("leadership transfer failed: %s", str(error) or (f"timed out after {TRANSFER_TIMEOUT_S:g} s"))

    async def _shut_down(self) -> None:
        self._tasks.cancel()
        self._driver.stop()
        # Deregistration may block on Consul, so run it concurrently with the rest of the shutdown.
        deregistration = asyncio.create_task(self._discovery.stop())
        if self._server is not None:
            await self._server.stop(GRACE_S)
        await self._tasks.wait()
        await self._guard.stop()
        await self._driver.planning.close()
        await self._channels.close()
        await self._http.stop()
        await self._raft.stop()
        with contextlib.suppress(CoordinatorError, OSError):
            await deregistration
        self._lock.release()

    # Failures

    def _on_fatal(self, error: BaseException) -> None:
        self._master.has_failed = True
        if self._failure is not None and not self._failure.done():
            self._failure.set_exception(error)

    def _on_raft_fatal(self, fatal: asyncio.Future[None]) -> None:
        if not fatal.cancelled() and (error := fatal.exception()) is not None:
            self._on_fatal(error)

    # Load

    async def _log_stalls(self) -> None:
        # A stall can cause an election. For a sole master, it can only delay the workers' leases.
        is_alone = len(self._config.masters) == 1
        threshold_s = self._config.session.suspect_s / 3 if is_alone else self._config.raft.election_timeout_s_min / 2
        with StallMonitor(threshold_s, self._raft.sync_s):
            await self._stopping.wait()

    async def _probe_own_port(self) -> None:
        channel = self._channels.channel(self._settings.id)
        # A master that cannot reach its own address must not mistake that for a long queue.
        if channel.get_state(try_to_connect=True) is ChannelConnectivity.READY:
            check: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{health.SERVICE_NAME}/Check")
            await check(b"", timeout=PROBE_TIMEOUT_S)

    # Health and discovery

    @property
    def leads(self) -> bool:
        """Whether this master believes that it is the leader."""
        return self._raft.is_leader

    def _health_document(self) -> tuple[int, Mapping[str, Any]]:
        view = health_view.View(
            master_id=self._settings.id,
            cluster_name=self._config.name,
            role=self._master.role,
            leader_id=self._master.leader_id,
            is_stopping=self._stopping.is_set(),
            sessions=self._hub.count,
            masters=len(self._master.config.masters),
            discovery=self._config.discovery.backend,
        )
        usage = self._usage.read(self._clock.monotonic())
        code, document = health_view.health_document(
            view, self._raft.status(), self._raft.state, usage, self._clock.wall_ms()
        )
        return code, with_consul_state(document, self._discovery.consul_state)

    def _follow_cluster_id(self, applied_id: str) -> None:
        # After a restart the disk has the id before the log is applied again. At bootstrap the state has it first.
        self._discovery.set_cluster_id(self._raft.cluster_id or applied_id)

    async def _watch(self) -> None:
        """Publish changes of readiness and leadership to the streams, the health service and discovery."""
        while True:
            self._raft.status_changed.clear()
            self._wake_streams()
            leader_id = self._master.leader_id
            status = (self._raft.is_ready and bool(leader_id), self._raft.is_leader, leader_id)
            if status != self._published:
                await self._publish_status(*status)
            await self._raft.status_changed.wait()

    async def _publish_status(self, is_ready: bool, is_leader: bool, leader_id: str) -> None:
        before, self._published = self._published, (is_ready, is_leader, leader_id)
        serving = health_pb2.HealthCheckResponse.SERVING if is_ready else health_pb2.HealthCheckResponse.NOT_SERVING
        for service in ("", *SERVICES):
            await self._health.set(service, serving)
        if leader_id and (leader_id, self._raft.term) != self._logged_leader:
            # Reconnecting to the same leader in the same term is not a leader change.
            self._logged_leader = leader_id, self._raft.term
            self._metrics.count_leader_change()
            _log.info("%s is the leader in term %d", leader_id, self._raft.term)
        if before is None or before[1] != is_leader:
            await self._discovery.register(self._registration(is_leader))

    def _registration(self, is_leader: bool) -> Registration:
        meta = {
            "id": self._settings.id,
            "cluster": self._config.name,
            "version": build_version(),
            "grpc_address": self._settings.grpc_address,
            "http_address": self._settings.http_address,
            "peer_address": self._settings.peer_address,
        }
        return Registration(
            service=self._config.discovery.consul.coordinator_service,
            id=self._settings.id,
            grpc_address=self._settings.grpc_address,
            http_address=self._settings.http_address,
            tags=("leader" if is_leader else "follower",),
            meta=tuple(sorted(meta.items())),
            health_path=self._http.exclusive_path("/health"),
        )


def require_free(address: str) -> None:
    """Raise CoordinatorError with the operating system's reason if "host:port" cannot be bound.

    gRPC's own bind error gives no reason and also prints to standard error.
    """
    host, port = split_address(address)
    try:
        family, kind, protocol, _, socket_address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            if os.name == "posix":  # Elsewhere it would let two listeners share the port.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
            probe.listen(1)
    except OSError as error:
        raise CoordinatorError(_bind_error(address, error.strerror or str(error))) from None


def _bind_error(address: str, reason: str) -> str:
    return f"gRPC address {address} cannot be used ({reason}); free the port or change grpc_address or grpc_bind"
