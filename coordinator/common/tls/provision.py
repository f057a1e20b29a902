"""Create a cluster's missing certificates and keep the valid ones.

This needs the CA's private key, so it is meant for development clusters, tests, and joining workers to them.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from pathlib import Path

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.loader import worker_settings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.certificates import Identity, Role, ca_files, create_ca, describe, issue, leaf_files
from coordinator.common.tls.constraints import complete_constraints
from coordinator.common.tls.policy import parse_peer

OPERATOR = "admin"
"""The id of the generated operator certificate."""


def ensure(directory: Path, cluster: str, daemons: Iterable[tuple[Role, str]]) -> None:
    """Ensure that a directory has a CA and a valid certificate for each (role, id).

    Certificates that expire soon are renewed. Raises ConfigError if the CA has no key or belongs to another cluster.
    """
    now = datetime.datetime.now(datetime.UTC)
    if not ca_files(directory)[0].exists():
        create_ca(directory, cluster, now)
    for role, identifier in daemons:
        identity = Identity(cluster, role, identifier)
        if not has_valid_certificate(directory, identity, now):
            issue(directory, identity, now)


def ensure_cluster(directory: Path, config: ClusterConfig, workers: Iterable[str] = ()) -> None:
    """Ensure certificates for the configured masters and workers, any extra `workers`, and one operator."""
    daemons = [(Role.MASTER, master.id) for master in config.masters]
    ensure(directory, config.name, [*daemons, (Role.OPERATOR, OPERATOR)])
    now = datetime.datetime.now(datetime.UTC)
    for worker_id in dict.fromkeys([*(worker.id for worker in config.workers), *workers]):
        settings = worker_settings(config, worker_id)
        if not has_worker_certificate(directory, config.name, settings, now):
            issue_worker(directory, config.name, settings, now)


def issue_worker(
    directory: Path, cluster: str, settings: WorkerSettings, now: datetime.datetime, to: Path | None = None
) -> None:
    """Issue a configured worker's certificate. A stateless worker becomes an instance, constrained to its settings."""
    role = Role.INSTANCE if settings.stateless else Role.WORKER
    issue(directory, Identity(cluster, role, settings.id), now, to=to, constraints=_constraints(settings))


def has_worker_certificate(directory: Path, cluster: str, settings: WorkerSettings, now: datetime.datetime) -> bool:
    """Return whether a worker has a valid certificate that fits its settings.

    A shard worker's certificate always fits, because a worker that becomes stateless may still have shards to hand off.
    """
    if has_valid_certificate(directory, Identity(cluster, Role.WORKER, settings.id), now):
        return True
    if not has_valid_certificate(directory, Identity(cluster, Role.INSTANCE, settings.id), now):
        return False
    path = leaf_files(directory, Role.INSTANCE, settings.id).certificate
    constraints = parse_peer(path.read_bytes()).constraints
    # No setting asks for a gateway: only a join token or `certs issue` decides that.
    expected = WorkerConstraints(gateway=bool(constraints and constraints.gateway))
    return settings.stateless and constraints == complete_constraints(expected, settings)


def _constraints(settings: WorkerSettings) -> WorkerConstraints | None:
    """Return a stateless worker's constraints, or None. They allow a gateway, because this machine has the CA's key."""
    return complete_constraints(WorkerConstraints(gateway=True), settings) if settings.stateless else None


def has_valid_certificate(directory: Path, identity: Identity, now: datetime.datetime) -> bool:
    """Return whether the directory has a certificate and key for `identity` that do not expire soon."""
    files = leaf_files(directory, identity.role, identity.id)
    if not (files.ca.exists() and files.key.exists()):
        return False
    try:
        info = describe(files.certificate)
    except ConfigError:
        return False
    return info.identity == identity and not info.expires_soon(now)
