"""TLS credentials for servers, channels and peer connections.

Where a function takes `Credentials | None`, None means plaintext. Daemons use plaintext only with `security.mode =
"plaintext"`, and log a warning. Neither side ever falls back from one mode to the other.

Replaced files take effect without a restart. Servers use them from the next handshake. A gRPC channel cannot change its
certificate, so connection pools open a new one when `generation` changes.
"""

from __future__ import annotations

import datetime
import logging
import math
import os
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
from grpc import aio

from coordinator.common.model import WallMs
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.accounts import check_access
from coordinator.common.tls import tls
from coordinator.common.tls.certificates import (
    CertificateFiles,
    Identity,
    Role,
    describe,
    id_dns_name,
    id_space,
    leaf_files,
    split_bundle,
)
from coordinator.common.tls.policy import AccessRules, Peer, is_trusted, parse_peer

if TYPE_CHECKING:
    from coordinator.common.config.client import ClientConfig
    from coordinator.common.config.settings import ClusterConfig

PLAINTEXT = "plaintext"
POLL_S = 1.0
"""How often a client that is in use checks its files for changes."""
CLIENT_ROLES = (Role.OPERATOR, Role.READER, Role.SERVICE)
"""The roles that clients use, in order of preference."""

_log = logging.getLogger(__name__)
_server_credentials: list[grpc.ServerCredentials] = []
"""gRPC's threads call into these objects, but the asyncio server keeps no reference to them."""


@dataclass(frozen=True, slots=True)
class LoadedFiles:
    """The contents of a set of certificate files at one time."""

    pem: tuple[bytes, bytes, bytes] = field(repr=False)
    """(CA, key, certificate)."""
    bundle: bytes
    """The trusted CAs as normalized PEM."""
    leaf: Peer
    server_context: ssl.SSLContext
    client_context: ssl.SSLContext

    @classmethod
    def read(cls, files: CertificateFiles) -> LoadedFiles:
        """Read the files. Raises ConfigError if they are invalid or the key does not match."""
        pem = tls.read_pem(files)
        contexts = tls.server_context(files), tls.client_context(files)
        with suppress(ValueError):
            if pem == tls.read_pem(files):
                return cls(pem, b"".join(split_bundle(pem[0])), parse_peer(pem[2]), *contexts)
        raise ConfigError([f"{files.certificate}: is invalid or changed while it was read; check the files"])


@dataclass
class Credentials:
    """A certificate, its private key, and the CAs and policy that peers are verified against."""

    identity: Identity
    files: CertificateFiles

    def __post_init__(self) -> None:
        files = self.files
        # By the time a channel opens, the files may be gone or the working directory may differ.
        self.loaded = LoadedFiles.read(files)
        self.paths = CertificateFiles(files.ca.absolute(), files.certificate.absolute(), files.key.absolute())
        self.policy = AccessRules()
        self._generation = 0
        self._poll_at_s = time.monotonic() + POLL_S

    def __reduce__(self) -> tuple[type[Credentials], tuple[Identity, CertificateFiles]]:
        return Credentials, (self.identity, self.paths)  # TLS contexts cannot be pickled.

    @property
    def expires_ms(self) -> WallMs:
        """When the certificate expires."""
        return WallMs(round(self.loaded.leaf.certificate.not_valid_after_utc.timestamp() * 1_000))

    def reload(self) -> bool:
        """Load the files if they have changed, and return whether they had. Raises ConfigError if they are unusable."""
        if tls.read_pem(self.paths) == self.loaded.pem:
            return False
        loaded = load(self.paths, self.identity.cluster, self.identity.role, self.identity.id).loaded
        if not is_trusted(loaded.leaf, loaded.bundle):
            raise ConfigError([f"{self.files.certificate}: not signed by a CA in {self.files.ca}; replace both"])
        self.loaded = loaded
        self._generation += 1
        return True

    def generation(self) -> int:
        """Return the number of reloads, after checking the files if that is due."""
        if (now_s := time.monotonic()) >= self._poll_at_s:
            self._poll_at_s = now_s + POLL_S
            with suppress(ConfigError):
                self.reload()
        return self._generation

    def stop_polling(self) -> None:
        """Leave `reload` to the caller. A daemon must not read files on its event loop."""
        self._poll_at_s = math.inf

    def find_problem(self, peer: Peer) -> str:
        """Return why a certificate that passed the TLS handshake is refused now, or ""."""
        if self.policy.is_revoked(peer):
            reason = "was revoked"
        elif not is_trusted(peer, self.loaded.bundle):
            reason = "is from a retired CA"
        else:
            return ""
        advice = "join with a new token" if peer.enrolled_key else "replace it with `clusterctl certs issue`"
        return f"the certificate of {peer.name} {reason}; {advice}"

    def for_channel(self) -> grpc.ChannelCredentials:
        """Return credentials for a gRPC channel."""
        return grpc.ssl_channel_credentials(*self.loaded.pem)

    def for_server(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that require a client certificate and follow reloads."""
        served = self.loaded

        def configuration() -> grpc.ServerCertificateConfiguration:
            ca, key, certificate = served.pem
            return grpc.ssl_server_certificate_configuration([(key, certificate)], ca)

        def before_handshake() -> Any:
            nonlocal served
            before, served = served, self.loaded
            return None if served is before else configuration()

        _server_credentials.append(grpc.dynamic_ssl_server_credentials(configuration(), before_handshake, True))
        return _server_credentials[-1]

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
        return server.add_secure_port(address, credentials.for_server())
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
    return Credentials(found, files)


def daemon_credentials(config: ClusterConfig, role: Role, daemon_id: str) -> Credentials | None:
    """Load a daemon's credentials. In plaintext mode, warn and return None. Raises ConfigError or WrongAccount."""
    if config.security.mode == PLAINTEXT:
        _log.warning(
            'security.mode is "plaintext": anyone who can connect has full access to the cluster; '
            'use "mtls" in production'
        )
        return None
    files = leaf_files(Path(config.security.directory), role, daemon_id)
    check_access(dict.fromkeys([files.ca, files.certificate, files.key], ()))
    if (found := describe(files.certificate).identity) and id_space(found.role) is role:
        role = found.role  # The certificate decides whether a worker is an instance.
    return load(files, config.name, role, daemon_id)


def load_credentials(directory: str | os.PathLike[str], name: str = "", cluster: str = "") -> Credentials:
    """Load client credentials, preferring operator, then reader, then service.

    Args:
        directory: The directory with the CA certificate, and your certificate and key.
        name: Selects one of several certificates, as ID or ROLE-ID.
        cluster: The name of the cluster that it must belong to, if that is known.

    Raises:
        ConfigError: No certificate matches, or several do.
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


def client_credentials(
    config: ClientConfig | ClusterConfig, name: str = "", directory: Path | None = None
) -> Credentials | None:
    """Load client credentials from `directory` or the configured one. Return None in plaintext mode."""
    if config.security.mode == PLAINTEXT:
        return None
    return load_credentials(directory or Path(config.security.directory), name, config.name)
