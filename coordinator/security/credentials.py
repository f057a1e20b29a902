"""TLS credentials for servers, channels and peer connections.

Where a function takes `Credentials | None`, None means plaintext. Daemons use plaintext only with `security.mode =
"plaintext"`, and log a warning. Neither side ever falls back from one mode to the other.

The files are read at startup, so a renewed certificate takes effect after a restart.
"""

from __future__ import annotations

import datetime
import logging
import os
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
from grpc import aio

from coordinator.config.settings import ClusterConfig
from coordinator.model import NEVER_MS, WallMs
from coordinator.model.errors import ConfigError
from coordinator.security import tls
from coordinator.security.certificates import (
    CertificateFiles,
    Identity,
    Role,
    describe,
    id_dns_name,
    leaf_files,
)

PLAINTEXT = "plaintext"
CLIENT_ROLES = (Role.OPERATOR, Role.READER, Role.SERVICE)
"""The roles that clients use, in order of preference."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Credentials:
    """A certificate, its private key, and the CA that peers are verified against."""

    identity: Identity
    files: CertificateFiles
    expires_ms: WallMs = NEVER_MS
    """When the certificate expires, or NEVER_MS if unknown."""
    _pem: tuple[bytes, bytes, bytes] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        # Read the files now: by the time a channel opens, they may be gone or the working directory may differ.
        object.__setattr__(self, "_pem", tls.read_pem(self.files))

    def for_channel(self) -> grpc.ChannelCredentials:
        """Return credentials for a gRPC channel."""
        return grpc.ssl_channel_credentials(*self._pem)

    def server_context(self) -> ssl.SSLContext:
        """Return a TLS context for accepting peer connections."""
        return tls.server_context(self.files)

    def client_context(self) -> ssl.SSLContext:
        """Return a TLS context for connecting to peers."""
        return tls.client_context(self.files)

    def peer_name(self, peer_id: str) -> str:
        """Return the DNS name that a peer's certificate must contain."""
        return id_dns_name(self.peer(peer_id))

    def peer(self, peer_id: str) -> Identity:
        """Return the identity of a peer with the same cluster and role."""
        return Identity(self.identity.cluster, self.identity.role, peer_id)


def open_channel(
    address: str, options: Sequence[tuple[str, Any]], credentials: Credentials | None, role: Role = Role.MASTER
) -> aio.Channel:
    """Open a channel to a daemon, which must present a certificate for `role` in the same cluster."""
    if credentials is None:
        return aio.insecure_channel(address, options=options)
    named = [*options, *tls.channel_options(credentials.identity.cluster, role)]
    return aio.secure_channel(address, credentials.for_channel(), options=named)


def add_port(server: aio.Server, address: str, credentials: Credentials | None) -> int:
    """Bind a gRPC server and return the port, or 0 on failure. With TLS, clients must present a certificate."""
    try:
        if credentials is None:
            return server.add_insecure_port(address)
        return server.add_secure_port(address, tls.server_credentials(credentials.files))
    except RuntimeError:
        return 0


def load(files: CertificateFiles, cluster: str = "", role: Role | None = None, identifier: str = "") -> Credentials:
    """Load and validate credentials. `cluster`, `role` and `identifier` must match if given.

    Raises ConfigError if the files are unreadable, invalid, expired or for another identity.
    """
    info = describe(files.certificate)
    if info.identity is None:
        raise ConfigError([f"{files.certificate}: certificate has no role; create it with `clusterctl certs issue`"])
    found = info.identity
    expected = Identity(cluster or found.cluster, role or found.role, identifier or found.id)
    if found != expected:
        raise ConfigError([f"{files.certificate}: issued to {found.uri}; issue a certificate for {expected.uri}"])
    now = datetime.datetime.now(datetime.UTC)
    renew = f"`clusterctl certs issue --role {found.role.value} --id {found.id}`"
    if info.valid_until <= now:
        expiry = f"{info.valid_until:%Y-%m-%d %H:%M} UTC"
        raise ConfigError([f"{files.certificate}: expired on {expiry}; renew it with {renew}"])
    if info.valid_from > now:
        begins = f"{info.valid_from:%Y-%m-%d %H:%M} UTC"
        raise ConfigError([f"{files.certificate}: not valid until {begins}; check this machine's clock"])
    if info.expires_soon(now):
        days = (info.valid_until - now).days
        _log.warning("%s expires in %d days; renew it with %s", files.certificate, days, renew)
    # Building a context verifies that the files are readable PEM and that the key matches the certificate.
    tls.client_context(files)
    return Credentials(found, files, WallMs(round(info.valid_until.timestamp() * 1_000)))


def daemon_credentials(config: ClusterConfig, role: Role, daemon_id: str) -> Credentials | None:
    """Load a daemon's credentials. In plaintext mode, warn and return None. Raises ConfigError."""
    if config.security.mode == PLAINTEXT:
        _log.warning(
            'security.mode is "plaintext": anyone who can connect has full access to the cluster; '
            'use "mtls" in production'
        )
        return None
    return load(leaf_files(Path(config.security.directory), role, daemon_id), config.name, role, daemon_id)


def load_credentials(directory: str | os.PathLike[str], name: str = "", cluster: str = "") -> Credentials:
    """Load client credentials from a directory, preferring operator, then reader, then service.

    `name` (`ID` or `ROLE-ID`) selects one of several certificates. Raises ConfigError unless exactly one matches.
    """
    directory = Path(os.path.expanduser(directory))
    found = [path for role in CLIENT_ROLES for path in sorted(directory.glob(f"{role.value}-*.crt"))]
    hint = "create one with `clusterctl certs issue --role operator --id NAME`"
    if not found:
        raise ConfigError([f"{directory}: no operator-*.crt found; {hint}"])
    if name:
        chosen = [path for path in found if name in (path.stem, path.stem.partition("-")[2])]
    else:
        best = found[0].name.partition("-")[0]
        chosen = [path for path in found if path.name.partition("-")[0] == best]
    names = ", ".join(path.stem for path in (chosen or found))
    if not chosen:
        raise ConfigError([f"{directory}: no certificate for {name!r}, found only {names}; {hint}"])
    if len(chosen) > 1:
        raise ConfigError([f"{directory}: found {names}; select one with --as NAME"])
    role, _, identifier = chosen[0].stem.partition("-")
    return load(leaf_files(directory, Role(role), identifier), cluster)


def client_credentials(config: ClusterConfig, name: str = "", directory: Path | None = None) -> Credentials | None:
    """Load client credentials from `directory` or the configured one. Return None in plaintext mode."""
    if config.security.mode == PLAINTEXT:
        return None
    return load_credentials(directory or Path(config.security.directory), name, config.name)
