"""Call a cluster's daemons with chosen certificates."""

from __future__ import annotations

import datetime
import socket
from pathlib import Path
from typing import Any

import grpc
from click.testing import CliRunner
from cryptography import x509
from google.protobuf.message import Message

from coordinator.cli.main import cli
from coordinator.common.config.addresses import split_address
from coordinator.common.tls import tls
from coordinator.common.tls.certificates import Identity, Role, issue, role_dns_name
from coordinator.common.tls.credentials import Credentials
from coordinator.local.local_cluster import LocalCluster
from tests.support.waiting import WAIT_S


def certify(cluster: LocalCluster, directory: Path, role: Role, name: str, days: int = 100) -> Credentials:
    """Issue a certificate into a directory."""
    identity, now = Identity(cluster.config.name, role, name), datetime.datetime.now(datetime.UTC)
    return Credentials(identity, issue(cluster.certificates, identity, now, days, directory))


def clusterctl(cluster: LocalCluster, command: str, exit_code: int = 0) -> str:
    """Run a command and return its output."""
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command.split()], catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


def address_of(cluster: LocalCluster, daemon_id: str) -> tuple[str, Role]:
    """Return a daemon's gRPC address and role."""
    if daemon_id in cluster.master_ids:
        return cluster.config.masters[cluster.master_ids.index(daemon_id)].grpc_address, Role.MASTER
    with cluster.client() as client:
        return next(
            view.node.grpc_address for view in client.nodes.list().nodes if view.node.id == daemon_id
        ), Role.WORKER


def error_of(server: tuple[str, Role], caller: Credentials, method: str, request: Message | None = None) -> str:
    """Make one call on a new connection, and return its error message or ""."""
    options: Any = [("grpc.enable_http_proxy", 0), *tls.channel_options(caller.identity.cluster, server[1])]
    with grpc.secure_channel(server[0], caller.for_channel(), options) as channel:
        call: Any = channel.unary_unary(f"/coordinator.v1.{method}", None, None)
        try:
            call(request.SerializeToString() if request else b"", timeout=WAIT_S)
        except grpc.RpcError as error:
            return str(error.details())
    return ""


def served_certificate(cluster: LocalCluster, address: str, role: Role) -> x509.Certificate:
    """Return the certificate that a port presents, verified with the operator's CAs."""
    operator = cluster.credentials()
    assert operator is not None
    context, name = operator.client_context(), role_dns_name(cluster.config.name, role)
    context.set_alpn_protocols(["h2"])
    with socket.create_connection(split_address(address), WAIT_S) as connection:
        with context.wrap_socket(connection, server_hostname=name) as secured:
            return x509.load_der_x509_certificate(secured.getpeercert(binary_form=True) or b"")
