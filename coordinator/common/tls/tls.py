"""Mutual TLS with name verification, trusting only the cluster's CA.

Connections through Python's `ssl`, including the peer port, require TLS 1.3. gRPC prefers 1.3 but also accepts 1.2.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Mapping

from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.certificates import CertificateFiles, Identity, Role, parse_identity, role_dns_name


def server_context(files: CertificateFiles) -> ssl.SSLContext:
    """Create a context for the peer port that requires a client certificate signed by the CA."""
    return _configure(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files)


def client_context(files: CertificateFiles) -> ssl.SSLContext:
    """Create a client context that verifies the name passed as `server_hostname`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = True
    return _configure(context, files)


def _configure(context: ssl.SSLContext, files: CertificateFiles) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    for path in (files.ca, files.certificate, files.key):
        _read(path)
    try:
        context.load_verify_locations(files.ca)
        # An empty password makes an encrypted key an error. Without it, OpenSSL would prompt on the terminal.
        context.load_cert_chain(files.certificate, files.key, password="")
    except (OSError, ssl.SSLError) as error:
        raise ConfigError([f"{files.certificate}: cannot be used with {files.key}: {reason_of(error)}"]) from None
    return context


def read_pem(files: CertificateFiles) -> tuple[bytes, bytes, bytes]:
    """Read (CA, key, certificate), the argument order of `grpc.ssl_channel_credentials`. Raises ConfigError."""
    return _read(files.ca), _read(files.key), _read(files.certificate)


def channel_options(cluster: str, role: Role) -> list[tuple[str, str]]:
    """Return channel options that verify the server by cluster and role instead of by address."""
    name = role_dns_name(cluster, role)
    return [("grpc.ssl_target_name_override", name), ("grpc.default_authority", name)]


def peer_identity(certificate: Mapping[str, object] | None) -> Identity | None:
    """Extract the identity from the result of `SSLObject.getpeercert()`."""
    names = certificate.get("subjectAltName", ()) if certificate else ()
    assert isinstance(names, tuple)
    return _single_identity(value for kind, value in names if kind == "URI")


def _single_identity(names: Iterable[str]) -> Identity | None:
    # Reject a certificate with several identities, which would let its holder choose.
    identities = [identity for identity in map(parse_identity, names) if identity is not None]
    return identities[0] if len(identities) == 1 else None


_REASONS = {
    "CERTIFICATE_VERIFY_FAILED": "peer certificate not accepted",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "peer sent no certificate",
    "WRONG_VERSION_NUMBER": "peer uses plaintext, not TLS",
    "HTTP_REQUEST": "peer uses plaintext, not TLS",
    "UNKNOWN_PROTOCOL": "peer uses plaintext, not TLS",
    "UNSUPPORTED_PROTOCOL": "peer uses an old TLS version; 1.3 is required",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "peer requires a client certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "peer rejected our certificate: unknown CA",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "peer rejected our certificate: expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "peer rejected our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "peer rejected our certificate",
    "KEY_VALUES_MISMATCH": "the private key does not match the certificate",
}
"""Readable messages for OpenSSL's reason codes."""


def reason_of(error: BaseException) -> str:
    """Describe a failed handshake or connection. The result is never empty."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"peer certificate not accepted: {error.verify_message or 'verification failed'}"
    if isinstance(error, ssl.SSLError) and error.reason:
        return _REASONS.get(error.reason, error.reason.lower().replace("_", " "))
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__


def _read(path: object) -> bytes:
    try:
        with open(str(path), "rb") as file:
            return file.read()
    except OSError as error:
        raise ConfigError([f"{path}: {error.strerror}; create it with `clusterctl certs issue`"]) from None
