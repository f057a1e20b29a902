"""Find this machine's address, and check that an address leads to it. Everything here blocks."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress

from coordinator.common.config.addresses import LOOPBACK, is_loopback, join_address
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.endpoints import own_ip

PROBE_TIMEOUT_S = 3.0


def default_host(masters: Sequence[str] = ()) -> str:
    """Return the IP address of the route to the masters or of the default route, or loopback without a network."""
    try:
        return own_ip(masters)
    except ConfigError:
        return LOOPBACK


def resolves(host: str) -> bool:
    """Return whether `host` is an IP address, or a name that can be looked up now."""
    try:
        socket.getaddrinfo(host, None)
    except OSError, UnicodeError:
        return False
    return True


def is_local(host: str) -> bool:
    """Return whether a name or an IP address belongs to one of this machine's interfaces."""
    try:
        found = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
    except OSError, UnicodeError:
        return False
    for family, kind, _, _, address in found:
        ip = str(address[0])
        if is_loopback(join_address(ip, 0)):
            return True
        # This sends nothing. The route to a local address starts at that address.
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.connect(address)
            if probe.getsockname()[0] == ip:
                return True
    return False


def leads_here(host: str, port: int) -> bool:
    """Return whether a connection to `host` arrives at this machine, directly or through NAT. `port` must be free."""
    if is_local(host):
        return True
    nonce = secrets.token_bytes(8)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with (
            socket.create_server(("", port), family=family) as listener,
            socket.create_connection((host, port), PROBE_TIMEOUT_S) as outgoing,
        ):
            outgoing.sendall(nonce)
            listener.settimeout(PROBE_TIMEOUT_S)
            incoming, _ = listener.accept()
            with incoming:
                incoming.settimeout(PROBE_TIMEOUT_S)
                return incoming.recv(len(nonce)) == nonce
    except OSError, UnicodeError:
        return False
