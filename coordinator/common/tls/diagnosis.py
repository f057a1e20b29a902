"""Diagnose TLS failures that gRPC reports only as "unavailable".

The probe sends nothing but a TLS handshake, and its result is used only in error messages.
"""

from __future__ import annotations

import contextlib
import socket
import ssl

from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.tls.certificates import Role, role_dns_name
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.tls import reason_of

PROBE_TIMEOUT_S = 1.0
UNKNOWN_ISSUER = 20
"""OpenSSL's X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY."""


def tls_problem(address: str, credentials: Credentials | None, role: Role = Role.MASTER) -> str:
    """Probe a gRPC port and describe the TLS problem. Return "" if there is none or the port is unreachable."""
    try:
        with socket.create_connection(split_address(address), PROBE_TIMEOUT_S) as connection:
            return _handshake_problem(connection, credentials, role)
    except OSError, ValueError, InvalidRequest:
        return ""


def _handshake_problem(connection: socket.socket, credentials: Credentials | None, role: Role) -> str:
    if credentials is None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        # Skipping verification is safe: this only distinguishes TLS from plaintext and sends no data.
        context.verify_mode = ssl.CERT_NONE
        with contextlib.suppress(OSError), context.wrap_socket(connection):
            return 'the server requires TLS, but this client has security.mode = "plaintext"'
        return ""
    context = credentials.client_context()
    context.set_alpn_protocols(["h2"])
    try:
        with context.wrap_socket(connection, server_hostname=role_dns_name(credentials.identity.cluster, role)) as tls:
            # In TLS 1.3 a client learns that its certificate was rejected only after its handshake completes.
            return "" if tls.recv(1) else "the server closed the connection; it may have rejected our certificate"
    except ssl.SSLError as error:
        if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == UNKNOWN_ISSUER:
            return (
                f"peer certificate not accepted: its CA is not in {credentials.files.ca}; use this cluster's "
                "certificates, or get new ones with `clusterctl certs issue` after a CA rotation"
            )
        return reason_of(error)
    except TimeoutError:
        return ""
    except OSError:
        return "the server closed the connection; it may use plaintext or have rejected our certificate"
