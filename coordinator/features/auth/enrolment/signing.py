"""A master's use of the CA. Both functions read files, so call them in a thread."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Identity, Role, ca_files, describe, sign
from coordinator.common.tls.credentials import PLAINTEXT


def read_ca_hash(config: ClusterConfig) -> bytes:
    """Return the hash that join tokens pin; empty in plaintext mode. Raises ConfigError."""
    if config.security.mode == PLAINTEXT:
        return b""
    return bytes.fromhex(describe(ca_files(Path(config.security.directory))[0]).fingerprint_sha256)


def sign_worker(
    config: ClusterConfig, node_id: str, key: EllipticCurvePublicKey, terms: WorkerTerms
) -> tuple[bytes, bytes]:
    """Return (trust bundle, worker certificate) as PEM; both empty in plaintext mode. Raises ConfigError."""
    if config.security.mode == PLAINTEXT:
        return b"", b""
    identity = Identity(config.name, Role.WORKER if terms.holds_shards else Role.INSTANCE, node_id)
    return sign(
        Path(config.security.directory),
        identity,
        key,
        datetime.datetime.now(datetime.UTC),
        is_enrolled=True,
        terms=terms,
    )
