"""A master's use of the CA. These functions read files, so call them in a thread."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import Forbidden
from coordinator.common.runtime.files import read_if_exists
from coordinator.common.tls.certificates import NEXT_CA_KEY, Identity, Role, ca_files, describe, sign
from coordinator.common.tls.credentials import PLAINTEXT


def read_ca_hash(config: ClusterConfig) -> bytes:
    """Return the hash that join tokens pin; empty in plaintext mode. Raises ConfigError."""
    if config.security.mode == PLAINTEXT:
        return b""
    return bytes.fromhex(describe(ca_files(Path(config.security.directory))[0]).fingerprint_sha256)


def read_ca_key(config: ClusterConfig) -> bytes:
    """Return the CA's private key, for a new master. Raises Forbidden without one, and during a rotation."""
    directory = Path(config.security.directory)
    if (directory / NEXT_CA_KEY).exists():
        raise Forbidden("a master cannot join while the CA is being replaced; see `clusterctl certs status`")
    if (key := read_if_exists(ca_files(directory)[1])) is None:
        raise Forbidden("this master has no authority.key to give to another")
    return key


def sign_worker(
    config: ClusterConfig, node_id: str, key: EllipticCurvePublicKey, constraints: WorkerConstraints
) -> tuple[bytes, bytes]:
    """Return (trust bundle, worker certificate) as PEM; both empty in plaintext mode. Raises ConfigError."""
    if config.security.mode == PLAINTEXT:
        return b"", b""
    identity = Identity(config.name, Role.WORKER if constraints.holds_shards else Role.INSTANCE, node_id)
    return sign(
        Path(config.security.directory),
        identity,
        key,
        datetime.datetime.now(datetime.UTC),
        is_enrolled=True,
        constraints=constraints,
    )
