"""Peer address parsing."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import ConfigError, InvalidRequest


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The address of a master's peer port."""

    id: str
    host: str
    port: int


def parse_address(id: str, address: str) -> PeerAddress:
    """Parse "host:port", with an IPv6 host in brackets. Raises ConfigError if malformed."""
    try:
        return PeerAddress(id, *split_address(address))
    except InvalidRequest as error:
        raise ConfigError([f"peer address of master {id}: {error}"]) from None
