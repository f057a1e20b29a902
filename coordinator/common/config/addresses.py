"""Parse and validate `host:port` addresses."""

from __future__ import annotations

import ipaddress
import re

from coordinator.common.model.errors import InvalidRequest

LOOPBACK = "127.0.0.1"
_HOST_PATTERN = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]{0,62})(\.[A-Za-z0-9_][A-Za-z0-9_-]{0,62})*\.?")


def check_address(value: str, port_min: int = 1, *, allow_wildcard: bool = False) -> str | None:
    """Return an error message if `value` is not a `host:port` that others can connect to, else None."""
    host, port = _partition(value)
    has_brackets = value.startswith("[")
    if not host or not port:
        return 'is not an address; use "host:port"'
    if not _is_port(port, port_min):
        return f"has an invalid port; use a port from {port_min} to 65535"
    try:
        parsed = ipaddress.ip_address(host)
    except ValueError:
        if has_brackets or re.fullmatch(r"[0-9.]+", host) or not _HOST_PATTERN.fullmatch(host):
            return "has an invalid host; use a name, an IPv4 address, or an IPv6 address in brackets"
        return None
    if parsed.version == 6 and not has_brackets:
        return f'has an IPv6 address without brackets; use "[{host}]:{port}"'
    if parsed.is_unspecified and not allow_wildcard:
        return (
            "is a wildcard address, which peers cannot connect to; use the machine's name or address "
            "(wildcards belong in options such as grpc_bind)"
        )
    return None


def is_loopback(address: str) -> bool:
    """Return whether `host:port` is a loopback address. Host names other than "localhost" are not resolved."""
    host, _ = _partition(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() in ("", "localhost")


def is_wildcard(address: str) -> bool:
    """Return whether `host:port` stands for all interfaces, like 0.0.0.0 and [::]."""
    host, _ = _partition(address)
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def split_address(address: str) -> tuple[str, int]:
    """Parse "host:port", "[v6]:port", ":port" or "port". The default host is loopback. Raises InvalidRequest."""
    text = address.strip()
    host, port = _partition(text)
    is_ambiguous = ":" in host and not text.startswith("[")  # The last group of "fd00::1" is no port.
    if is_ambiguous or re.search(r"[\s\[\]]", host) or not _is_port(port, 0):
        raise InvalidRequest(
            f"invalid address {address!r}; write host:port, with a port from 0 to 65535 and an IPv6 host in brackets"
        )
    return host or LOOPBACK, int(port)


def join_address(host: str, port: int) -> str:
    """Format "host:port"."""
    return f"{bracketed(host)}:{port}"


def bracketed(host: str) -> str:
    """Return a host as an address or a URL has it, which is in brackets if it is an IPv6 address."""
    return f"[{host}]" if ":" in host else host


def _partition(address: str) -> tuple[str, str]:
    """Return the host, without its brackets, and the port. Neither is checked."""
    host, _, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    return host, port


def _is_port(text: str, port_min: int) -> bool:
    return bool(re.fullmatch(r"[0-9]{1,10}", text)) and port_min <= int(text) <= 65_535
