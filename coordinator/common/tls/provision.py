"""Create a cluster's missing certificates and keep the valid ones.

This needs the CA's private key, so it is meant for development clusters, tests, and joining workers to them.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from pathlib import Path

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.certificates import Identity, Role, ca_files, create_ca, describe, issue, leaf_files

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
    worker_ids = dict.fromkeys([*(worker.id for worker in config.workers), *workers])
    daemons += [(Role.WORKER, worker_id) for worker_id in worker_ids]
    ensure(directory, config.name, [*daemons, (Role.OPERATOR, OPERATOR)])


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
