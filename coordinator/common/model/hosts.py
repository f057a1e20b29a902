"""Rules that name a host or a network, and optionally a port."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network

Address = IPv4Address | IPv6Address
_WITH_PORT = re.compile(r"(?:\[(.+)\]|([^:]+)):(\d{1,5})", re.ASCII)
_NAME = re.compile(r"(\*\.)?([\w-]+\.)*(?!\d+$|0x)[\w-]+", re.ASCII)
"""A URL whose last label is a number names an IPv4 address."""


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
            if _NAME.fullmatch(host.lower()):
                return cls(host.lower(), port)
        raise ValueError(f"invalid host or network {text!r}")

    def matches(self, name: str, address: Address | None, port: int) -> bool:
        """Whether the rule covers a connection to `address`, which was resolved from the lowercase `name`."""
        if isinstance(self.host, str):
            is_host = name.endswith(self.host[1:]) if self.host.startswith("*") else name == self.host
        else:
            is_host = address is not None and address in self.host
        return is_host and self.port in (None, port)
