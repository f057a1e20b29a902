"""Who holds a certificate, and the names of its files. `certificates.py` describes the scheme.

This imports no cryptography library, because a client needs none.
"""

from __future__ import annotations

import datetime
import enum
import hashlib
import re
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

SCHEME = "coordinator"
CA_NAME = "authority"
RENEWAL_WINDOW = datetime.timedelta(days=30)
"""A certificate that expires within this period should be renewed."""


class Role(enum.Enum):
    """The role of a certificate's holder, which determines the allowed calls."""

    MASTER = "master"
    WORKER = "worker"
    """A worker that holds shards and runs cron jobs. It is trusted with all user data."""
    INSTANCE = "instance"
    """A stateless worker. It reaches a user's data only with a grant."""
    OPERATOR = "operator"
    """An administrator, who may change the cluster and read run output."""
    READER = "reader"
    """Read-only access that excludes secrets, run output and the contents of user state."""
    SERVICE = "service"
    """An application that reads and writes user state and submits work."""


WORKER_ROLES = (Role.WORKER, Role.INSTANCE)
"""These share their ids, revocations and file names."""
DAEMON_ROLES = (Role.MASTER, *WORKER_ROLES)


def id_space(role: Role) -> Role:
    """Return the role under which a holder's id is known. An instance is a kind of worker."""
    return Role.WORKER if role is Role.INSTANCE else role


@dataclass(frozen=True, slots=True)
class Identity:
    """The holder named in a certificate."""

    cluster: str
    role: Role
    id: str

    @property
    def uri(self) -> str:
        """The subject alternative name that encodes this identity."""
        return f"{SCHEME}://{quote(self.cluster, safe='')}/{self.role.value}/{quote(self.id, safe='')}"


def parse_identity(uri: str) -> Identity | None:
    """Parse an identity URI. Return None if it is not one."""
    try:
        parts = urlsplit(uri)
        _, role, identifier = parts.path.split("/")
        identity = Identity(unquote(parts.netloc), Role(role), unquote(identifier))
    except ValueError:
        return None
    # Accept only the canonical encoding, so that each identity has exactly one URI.
    return identity if identity.uri == uri and identity.cluster and identity.id else None


_PLAIN_LABEL = re.compile(r"(?!h-)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def _dns_label(text: str) -> str:
    # A DNS label has at most 63 characters, excludes '_' and '.', and ignores case. Hash other names so that they stay
    # distinct.
    return text if _PLAIN_LABEL.fullmatch(text) else "h-" + hashlib.sha256(text.encode()).hexdigest()[:40]


def role_dns_name(cluster: str, role: Role) -> str:
    """Return the DNS name shared by all server certificates of a role."""
    return f"{role.value}.{_dns_label(cluster)}.{SCHEME}"


def id_dns_name(identity: Identity) -> str:
    """Return the DNS name unique to one daemon's certificate."""
    return f"{_dns_label(identity.id)}.{role_dns_name(identity.cluster, id_space(identity.role))}"


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The paths of a CA certificate, a leaf certificate and its private key."""

    ca: Path
    certificate: Path
    key: Path


def leaf_files(directory: Path, role: Role, identifier: str) -> CertificateFiles:
    """Return the paths for one identity in a certificate directory."""
    name = f"{id_space(role).value}-{identifier}"
    return CertificateFiles(ca_files(directory)[0], directory / f"{name}.crt", directory / f"{name}.key")


def ca_files(directory: Path) -> tuple[Path, Path]:
    """Return the paths of the CA's (certificate, key)."""
    return directory / f"{CA_NAME}.crt", directory / f"{CA_NAME}.key"
