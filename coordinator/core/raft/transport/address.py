"""Peer address parsing."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.model.errors import ConfigError


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The address of a master's peer port."""

    id: str
    host: str
    port: int


def parse_address(id: str, address: str) -> PeerAddress:
    """Parse "host:port", with an IPv6 host in brackets. Raises ConfigError if malformed."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or not 0 <= int(port) <= 65535:
        raise ConfigError([f"peer address {address!r} of master {id} is not host:port"])
    return PeerAddress(id, host.strip("[]"), int(port))
