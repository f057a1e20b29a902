"""Parse and validate `host:port` addresses."""

from __future__ import annotations

import ipaddress
import re

from coordinator.common.model.errors import InvalidRequest

LOOPBACK = "127.0.0.1"
_HOST_PATTERN = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]{0,62})(\.[A-Za-z0-9_][A-Za-z0-9_-]{0,62})*\.?")


def check_address(value: str, port_min: int = 1, *, allow_wildcard: bool = False) -> str | None:
    """Return an error message if `value` is not a `host:port` that others can connect to, else None."""
    host, colon, port = value.rpartition(":")
    if not colon or not host or not port:
        return 'is not an address; use "host:port"'
    if not (port.isascii() and port.isdigit() and port_min <= int(port) <= 65_535):
        return f"has an invalid port; use a port from {port_min} to 65535"
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    try:
        parsed = ipaddress.ip_address(bare)
    except ValueError:
        if ":" in host or "[" in host or re.fullmatch(r"[0-9.]+", host) or not _HOST_PATTERN.fullmatch(host):
            return "has an invalid host; use a name, an IPv4 address, or an IPv6 address in brackets"
        return None
    if parsed.version == 6 and bare == host:
        return f'has an IPv6 address without brackets; use "[{host}]:{port}"'
    if parsed.is_unspecified and not allow_wildcard:
        return (
            "is a wildcard address, which peers cannot connect to; use the machine's name or address "
            "(wildcards belong in options such as grpc_bind)"
        )
    return None


def is_loopback(address: str) -> bool:
    """Return whether `host:port` is a loopback address. Host names other than "localhost" are not resolved."""
    host = address.rpartition(":")[0].removeprefix("[").removesuffix("]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() in ("", "localhost")


def is_wildcard(address: str) -> bool:
    """Return whether `host:port` stands for all interfaces, like 0.0.0.0 and [::]."""
    try:
        return ipaddress.ip_address(address.rpartition(":")[0].strip("[]")).is_unspecified
    except ValueError:
        return False


def split_address(address: str) -> tuple[str, int]:
    """Parse "host:port", "[v6]:port", ":port" or "port". Raises InvalidRequest if the port is invalid."""
    host, _, port_text = address.strip().rpartition(":")
    host = host.removeprefix("[").removesuffix("]") or LOOPBACK
    if not (port_text.isascii() and port_text.isdigit() and int(port_text) <= 65_535):
        raise InvalidRequest(f"address {address!r} has no port between 0 and 65535; write host:port")
    return host, int(port_text)


def join_address(host: str, port: int) -> str:
    """Format "host:port", with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
