"""Decide whether a certificate that passed the TLS handshake is still acceptable. Nothing here does I/O."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from cryptography import x509

from coordinator.api.v1.access_pb2 import AccessPolicy
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.tls import certificates
from coordinator.common.tls.certificates import WORKER_ROLES, Identity, Role, id_space
from coordinator.common.tls.constraints import bind_key

CACHE_SIZE = 4_096
JOIN_MS_MAX = 60_000
"""A join signs the certificate at most this long before it commits the enrolment."""


@dataclass(frozen=True, slots=True, eq=False)
class Peer:
    """The certificate at the other end of a connection."""

    certificate: x509.Certificate
    identity: Identity | None
    issued_ms: int
    enrolled_key: bytes
    """A hash of its key and constraints if the certificate came from a join token; otherwise empty."""
    constraints: WorkerConstraints | None = None

    @property
    def name(self) -> str:
        """The holder, as "ROLE/ID"."""
        return f"{self.identity.role.value}/{self.identity.id}" if self.identity else "anonymous"


@lru_cache(CACHE_SIZE)
def parse_peer(encoded: bytes) -> Peer:
    """Parse a PEM or DER certificate. Raises ValueError."""
    leaf = (x509.load_der_x509_certificate if encoded[:1] == b"\x30" else x509.load_pem_x509_certificate)(encoded)
    constraints = certificates.certificate_constraints(leaf)
    is_enrolled = certificates.ENROLLED in leaf.subject
    key = bind_key(certificates.key_hash(leaf.public_key()), constraints) if is_enrolled else b""
    return Peer(leaf, certificates.certificate_identity(leaf), certificates.issued_ms(leaf), key, constraints)


@lru_cache(CACHE_SIZE)
def is_trusted(peer: Peer, bundle: bytes) -> bool:
    """Return whether one of the CAs in a PEM bundle signed the certificate."""
    return any(certificates.is_issued_by(peer.certificate, ca) for ca in x509.load_pem_x509_certificates(bundle))


class AccessRules:
    """An immutable, indexed AccessPolicy."""

    def __init__(self, message: AccessPolicy | None = None) -> None:
        self.message = message = message or AccessPolicy()
        self._revoked_ms = {(row.role, row.id): row.revoked_unix_ms for row in message.revocations}
        self._members = frozenset(message.members)
        self._enrolled_keys = dict(message.enrolled_keys)

    @property
    def revoked_ms(self) -> int:
        """The time of the newest revocation, or 0."""
        return max(self._revoked_ms.values(), default=0)

    def is_revoked(self, peer: Peer) -> bool:
        """Return whether the certificate was first issued before its identity's latest revocation."""
        holder = peer.identity
        return holder is not None and peer.issued_ms <= self._revoked_ms.get(
            (id_space(holder.role).value, holder.id), 0
        )

    def is_outsider(self, peer: Peer, server: Role) -> bool:
        """Return whether a daemon with the role `server` must refuse this worker as a non-member.

        Masters accept a certificate from `certs issue` without membership, because that is how its holder joins.
        """
        if peer.identity is None or peer.identity.role not in WORKER_ROLES:
            return False
        if peer.enrolled_key and self._enrolled_keys.get(peer.identity.id) != peer.enrolled_key:
            return True
        return server in WORKER_ROLES and peer.identity.id not in self._members

    def may_have_joined(self, peer: Peer) -> bool:
        """Return whether an outsider could be a member under a newer policy."""
        return not peer.enrolled_key or peer.issued_ms + JOIN_MS_MAX > self.message.time_unix_ms
