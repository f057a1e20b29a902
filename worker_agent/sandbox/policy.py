"""Decide which addresses a sandbox or a browser may reach."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from coordinator.common.model.hosts import Address, HostRule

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


def parse_address(text: str) -> Address:
    """Parse an IP address. An IPv4-mapped address becomes the IPv4 address that it connects to."""
    address = ip_address(text)
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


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

    def is_blocked(self, name: str) -> bool:
        """Whether a lowercase host name is in a blocked domain."""
        return f".{name}".removesuffix(".").endswith(self._blocked_suffixes)

    def is_listed(self, name: str, port: int) -> bool:
        """Whether `only` covers a lowercase host name or an address. It needs no lookup, which could carry data out."""
        address = None
        with suppress(ValueError):
            address = parse_address(name)
        return self._only is None or any(rule.matches(name, address, port) for rule in self._only)

    def permitted(self, name: str, port: int, addresses: Iterable[Address], own: Collection[Address]) -> list[Address]:
        """Return those addresses of a lowercase host name to which a connection may go."""
        return [
            address
            for address in addresses
            if is_public(address, own) or any(rule.matches(name, address, port) for rule in self._allowed)
        ]
