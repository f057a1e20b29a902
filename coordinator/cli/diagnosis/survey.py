"""Collect facts from the masters, and by connecting to every daemon. Failures are recorded, not raised."""

from __future__ import annotations

import http.client
import json
import socket
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial

from coordinator.api import records
from coordinator.client import ClusterClient, QueueSummary
from coordinator.common.config.addresses import split_address
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.full_disk import full_disk_problem
from coordinator.common.console.session import Session
from coordinator.common.model.clock import TIME_HEADER
from coordinator.common.model.errors import CoordinatorError, Forbidden, Unreachable
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.certificates import Identity, Role, describe, id_dns_name, role_dns_name
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.tls import reason_of

PROBES_MAX = 32
"""Concurrent probes. With the default timeout, 100 silent daemons take about 40 s."""
HEALTH_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class ClockSample:
    """A daemon's wall clock minus this machine's, accurate to within `error_s`."""

    offset_s: float
    error_s: float


@dataclass(slots=True)
class DaemonFacts:
    """What is known about one master or worker. Unknown values are None or empty."""

    role: Role
    id: str
    addresses: dict[str, str]
    """By port: "gRPC", "HTTP" or "gateway"."""
    errors: dict[str, str] = field(default_factory=dict)
    """Why a probe failed, by port."""
    unreachable_peer_ports: Mapping[str, str] = field(default_factory=dict)
    """The workers' peer ports to which it cannot connect, by their gRPC address."""
    version: str = ""
    certificate_expires_ms: int = 0
    certificate_problem: str = ""
    """Why it cannot renew or load its certificate."""
    disk_percent: float | None = None
    unwritable_shards: int = 0
    confinement_gaps: tuple[str, ...] = ()
    has_session: bool | None = None
    clock: ClockSample | None = None
    consul_state: str = ""

    def __str__(self) -> str:
        return f"{self.role.value} {self.id or self.addresses['gRPC']}"


@dataclass(slots=True)
class Survey:
    """The input of the checks."""

    now_ms: int
    daemons: list[DaemonFacts] = field(default_factory=list)
    status: records.GetStatusResponse = field(default_factory=records.GetStatusResponse)
    error: str = ""
    """Why the masters gave no current answer."""
    local_certificates: dict[str, int] = field(default_factory=dict)
    """Expiry in Unix milliseconds, by holder; empty without TLS."""
    queues: list[QueueSummary] = field(default_factory=list)
    queues_error: str = ""
    apps: list[records.AppReleases] = field(default_factory=list)
    apps_error: str = ""
    lacks_hash_seed: bool = False
    nodes: list[records.NodeView] = field(default_factory=list)
    config: ClusterConfig = field(default_factory=ClusterConfig)
    """This machine's, or the defaults."""
    client_version: str = field(default_factory=build_version)


def take_survey(session: Session) -> Survey:
    """Examine the session's cluster. Raises ConfigError or Forbidden if this client is not set up for that."""
    credentials = session.credentials()
    # With --address, a configuration that happens to be here may be another cluster's.
    config = (None if session.addresses and not session.config_path else session.load_config()) or ClusterConfig()
    survey = Survey(time.time_ns() // 1_000_000, config=config)
    survey.lacks_hash_seed = bool(config.masters) and not config.tasks.hash_seed
    if credentials:
        ca_expires_ms = round(describe(credentials.files.ca).valid_until.timestamp() * 1_000)
        survey.local_certificates = {"the CA": ca_expires_ms, "this client": credentials.expires_ms}
    _ask_masters(session.client(ClusterClient), survey)
    if survey.daemons:
        with suppress(CoordinatorError):  # The probes report daemons that do not answer.
            statuses = session.client(ClusterClient).access.statuses()
            for daemon in survey.daemons:
                status = statuses.get(f"{daemon.role.value}/{daemon.id}") or statuses.get(f"instance/{daemon.id}")
                if status is not None and not isinstance(status, CoordinatorError):
                    daemon.certificate_problem = status.problem
    if not survey.daemons:
        if cause := full_disk_problem(config):
            survey.error += f"; {cause}"
        survey.daemons = [
            DaemonFacts(Role.MASTER, each.id, {"gRPC": each.grpc_address, "HTTP": each.http_address})
            for each in config.masters
        ] or [DaemonFacts(Role.MASTER, "", {"gRPC": address}) for address in session.masters()[0]]
    timeout_s = session.timeout_s / 3
    with ThreadPoolExecutor(PROBES_MAX) as pool:
        list(pool.map(partial(_probe, credentials, timeout_s), survey.daemons))
    return survey


def _ask_masters(client: ClusterClient, survey: Survey) -> None:
    for stale in (False, True):
        try:
            survey.status = client.status(stale=stale)
            survey.nodes = list(client.nodes.list(stale=stale).nodes)
            break
        except Forbidden:
            raise
        except CoordinatorError as error:
            survey.error = survey.error or str(error)
            if isinstance(error, Unreachable):
                break
    if not survey.error:
        try:
            survey.apps = list(client.deployments.list())
        except CoordinatorError as error:
            survey.apps_error = str(error)
    gateways = {}
    if survey.status.pools and not survey.error:
        try:
            gateways = {
                name: each.gateway_address for name, each in client.tasks.catalog().instances.items() if each.is_alive
            }
            survey.queues = client.queues.list()
        except CoordinatorError as error:
            survey.queues_error = str(error)
    survey.daemons = [
        DaemonFacts(
            Role.MASTER,
            master.id,
            {"gRPC": master.grpc_address, "HTTP": master.http_address},
            version=master.version,
            certificate_expires_ms=master.certificate_expires_unix_ms,
        )
        for master in survey.status.masters
    ] + [
        DaemonFacts(
            Role.WORKER,
            view.node.id,
            {"gRPC": view.node.grpc_address, "HTTP": view.node.http_address, "gateway": gateways.get(view.node.id, "")},
            unreachable_peer_ports=view.metrics.unreachable_peer_ports,
            version=view.node.version,
            certificate_expires_ms=view.metrics.certificate_expires_unix_ms,
            disk_percent=view.metrics.disk_percent or None,
            unwritable_shards=view.metrics.unwritable_shards,
            confinement_gaps=tuple(view.metrics.confinement_gaps),
            has_session=None if survey.error else view.connected and not view.node.suspect_since_unix_ms,
        )
        for view in survey.nodes
        if view.node.state != "left"
    ]


def _probe(credentials: Credentials | None, timeout_s: float, daemon: DaemonFacts) -> None:
    for port, address in daemon.addresses.items():
        if not address:
            continue
        try:
            with socket.create_connection(split_address(address), timeout_s) as connection:
                if port == "gRPC":
                    _handshake(connection, daemon, credentials)
                elif port == "HTTP":
                    _read_health(connection, daemon)
        except (OSError, UnicodeError, CoordinatorError) as error:
            daemon.errors[port] = "timed out" if isinstance(error, TimeoutError) else reason_of(error)


def _handshake(connection: socket.socket, daemon: DaemonFacts, credentials: Credentials | None) -> None:
    """Verify that this daemon answers, and not another one or only a port forwarder. Raises OSError."""
    if credentials:
        context, cluster = credentials.client_context(), credentials.identity.cluster
        context.set_alpn_protocols(["h2"])
        identity = Identity(cluster, daemon.role, daemon.id)
        name = id_dns_name(identity) if daemon.id else role_dns_name(cluster, daemon.role)
        connection = context.wrap_socket(connection, server_hostname=name)
    with connection:
        if not connection.recv(1):  # A gRPC server sends its HTTP/2 settings first.
            raise OSError("the server closed the connection")


def _read_health(connection: socket.socket, daemon: DaemonFacts) -> None:
    """Record the daemon's clock, disk usage and Consul state. Raises OSError."""
    try:
        with closing(http.client.HTTPConnection(daemon.addresses["HTTP"])) as client:
            client.sock, sent_s = connection, time.time()
            client.request("GET", "/health")
            response = client.getresponse()
            error_s = (time.time() - sent_s) / 2
            health = json.loads(response.read(HEALTH_BYTES_MAX))
        if health["instance_id"] != daemon.id:
            raise OSError(f"{health['instance_id']!r} answered instead")
        if time_ms := response.getheader(TIME_HEADER):
            daemon.clock = ClockSample(int(time_ms) / 1_000 - (sent_s + error_s), error_s)
        daemon.disk_percent = float(health["metrics"]["disk_percent"])
        daemon.consul_state = str(dict(health["services"]).get("consul", ""))
    except http.client.HTTPException, ValueError, KeyError, TypeError:
        raise OSError("invalid response to /health") from None
