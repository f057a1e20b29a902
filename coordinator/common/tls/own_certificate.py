"""Read a client's own certificate with the `ssl` module. Importing `cryptography` would add a sixth to each command.

`ssl` decodes only a peer's certificate, so the client shakes hands with itself, in memory.
"""

from __future__ import annotations

import ssl
import time
from contextlib import suppress

from coordinator.common.model.errors import ConfigError
from coordinator.common.tls import tls
from coordinator.common.tls.identity import RENEWAL_WINDOW, CertificateFiles, Identity


def identity_if_sound(files: CertificateFiles) -> Identity | None:
    """Return the holder if the CA accepts the certificate now and it needs no renewal. Otherwise return None."""
    try:
        certificate = _present(files)
    except ConfigError, ssl.SSLError:
        return None
    if not certificate:
        return None
    left_s = ssl.cert_time_to_seconds(str(certificate["notAfter"])) - time.time()
    return tls.peer_identity(certificate) if left_s > RENEWAL_WINDOW.total_seconds() else None


def _present(files: CertificateFiles) -> dict[str, object]:
    """Present the certificate to a server that verifies it, and return what the server sees."""
    context = tls.client_context(files)
    # The other end is this process, and has only a client's certificate to show.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server)
    server = tls.server_context(files).wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    server.do_handshake()
    return dict(server.getpeercert() or {})
