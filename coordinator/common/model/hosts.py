"""The destinations of connections, and rules that name a host or a network, and optionally a port."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

Address = IPv4Address | IPv6Address
_WITH_PORT = re.compile(r"(?:\[(.+)\]|([^:]+)):(\d{1,5})", re.ASCII)
_NAME = re.compile(r"([\w-]+\.)*(?!\d+$|0x[0-9a-f]*$)[\w-]+", re.ASCII)
"""A URL whose last label is a number names an IPv4 address."""


def parse_address(text: str) -> Address:
    """Parse an IP address. An IPv4-mapped address becomes the IPv4 address that it connects to."""
    address = ip_address(text)
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


@dataclass(frozen=True, slots=True)
class Destination:
    """Where a program wants to connect. Checks and the resolver both use this, and never the text that it came from."""

    host: str | Address
    """An address, or a name in lower case that has only letters, digits, "-", "_" and inner dots."""
    port: int

    @classmethod
    def parse(cls, host: str, port: int) -> Destination:
        """Parse a host name or an address. Raises ValueError for any text that a resolver might read differently."""
        name = host.lower().removesuffix(".")
        if _NAME.fullmatch(name):
            return cls(name, port)
        if "%" in host:  # The zone of an IPv6 address may be any text.
            raise ValueError(f"invalid host {host!r}")
        return cls(parse_address(host), port)


@dataclass(frozen=True, slots=True)
class HostRule:
    """Matches one host name, the subdomains of one, or the addresses of one network."""

    host: str | IPv4Network | IPv6Network
    port: int | None
    """None matches every port."""

    @classmethod
    def parse(cls, text: str) -> HostRule:
        """Parse "wiki.internal", "*.example.com", "[fd00::1]:80" or "10.1.0.0/16". Raises ValueError."""
        host, port = text, None
        if match := _WITH_PORT.fullmatch(text):
            host, port = match[1] or match[2], int(match[3])
        if port is None or 0 < port < 65_536:
            with contextlib.suppress(ValueError):
                return cls(ip_network(host), port)
            if _NAME.fullmatch(host.lower().removeprefix("*.")):
                return cls(host.lower(), port)
        raise ValueError(f"invalid host or network {text!r}")

    def matches(self, destination: Destination) -> bool:
        """Whether the rule covers a destination. A name matches only names, and a network only addresses."""
        if self.port not in (None, destination.port):
            return False
        host = destination.host
        if not isinstance(self.host, str):
            return not isinstance(host, str) and host in self.host
        if self.host.startswith("*"):
            return isinstance(host, str) and host.endswith(self.host.removeprefix("*"))
        return host == self.host
