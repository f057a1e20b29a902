"""Decide which addresses a sandbox or a browser may reach."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, ip_network

from coordinator.common.model.hosts import Address, Destination, HostRule

_GLOBAL_UNICAST = ip_network("2000::/3")
_NAT64 = ip_network("64:ff9b::/96")
_SPECIAL = [
    # `is_global` accepts these in at least one supported version of Python.
    ip_network("168.63.129.16/32"),  # Azure's host agent.
    ip_network("192.0.0.0/24"),  # Includes Oracle Cloud's metadata service.
    ip_network("192.88.99.0/24"),  # 6to4 relays.
    ip_network("224.0.0.0/4"),  # Multicast.
    ip_network("2001::/23"),  # Includes Teredo.
    ip_network("2002::/16"),  # 6to4.
    ip_network("3fff::/20"),  # Documentation.
]


def is_public(address: Address, own: Collection[Address]) -> bool:
    """Whether an address belongs to another machine on the internet. `own` are this machine's addresses."""
    if address in _NAT64:  # An IPv6-only network reaches every IPv4 site this way.
        address = IPv4Address(address.packed[-4:])
    if address in own or any(address in network for network in _SPECIAL):
        return False
    return address.is_global and (address.version == 4 or address in _GLOBAL_UNICAST)


class EgressPolicy:
    """Permits public addresses and the `allowed` hosts, except for the `blocked` domains.

    With `only`, a host must also be one of those. Its networks match addresses, but no names.
    """

    def __init__(
        self, allowed: Iterable[str], blocked: Iterable[str] = (), only: Iterable[HostRule] | None = None
    ) -> None:
        self._allowed = [HostRule.parse(text) for text in allowed]
        self._blocked_suffixes = tuple(f".{host.lower()}" for host in blocked)
        self._only = None if only is None else list(only)

    def is_blocked(self, destination: Destination) -> bool:
        """Whether a destination is in a blocked domain."""
        return f".{destination.host}".endswith(self._blocked_suffixes)

    def is_listed(self, destination: Destination) -> bool:
        """Whether a destination matches the `only` allowlist, or there is no such list.

        This makes no DNS lookup, through which a program could leak data.
        """
        return self._only is None or any(rule.matches(destination) for rule in self._only)

    def permitted(
        self, destination: Destination, addresses: Iterable[Address], own: Collection[Address]
    ) -> list[Address]:
        """Return those of a destination's addresses to which a connection may go."""
        if self._is_allowed(destination):
            return list(addresses)
        return [
            address
            for address in addresses
            if is_public(address, own) or self._is_allowed(Destination(address, destination.port))
        ]

    def _is_allowed(self, destination: Destination) -> bool:
        return any(rule.matches(destination) for rule in self._allowed)
