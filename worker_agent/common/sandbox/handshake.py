"""Read and answer a client's request to the proxy, in HTTP or SOCKS5 (RFC 1928).

Most programs know only HTTP proxies. The browser uses SOCKS, which has no error page that could be taken for a site's
content. Both leave name resolution to the proxy.
"""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from worker_agent.common.sandbox.network import HostRefused

_SOCKS_VERSION = b"\x05"
_NO_AUTHENTICATION = b"\x05\x00"
_CONNECT = b"\x05\x01\x00"

# SOCKS address types.
_IPV4 = 1
_NAME = 3
_IPV6 = 4

# SOCKS reply codes.
_SUCCEEDED = 0
_NOT_ALLOWED = 2
_UNREACHABLE = 4


class ProxyRequest(NamedTuple):
    """Where a client wants to connect."""

    host: str
    port: int
    is_socks: bool = False
    head: bytes = b""
    """The HTTP request line and headers to forward to the host. Empty for a CONNECT or SOCKS tunnel."""


async def read_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> ProxyRequest:
    """Read a request in either protocol. Raises ValueError, EOFError or LimitOverrunError for anything else."""
    first_byte = await reader.readexactly(1)
    if first_byte == _SOCKS_VERSION:
        return await _read_socks(reader, writer)
    rest = await reader.readuntil(b"\r\n\r\n")
    return _parse_http(first_byte + rest)


def success_reply(request: ProxyRequest) -> bytes:
    """Return the SOCKS or HTTP reply for a successful connection, or b"" for a forwarded plain HTTP request."""
    if request.is_socks:
        return _socks_reply(_SUCCEEDED)
    if request.head:
        return b""  # The host itself answers.
    return b"HTTP/1.1 200 OK\r\n\r\n"


def failure_reply(request: ProxyRequest, error: HostRefused | OSError) -> bytes:
    """Return the SOCKS or HTTP error reply for a connection that the policy refused or that failed."""
    is_refused = isinstance(error, HostRefused)
    if request.is_socks:
        return _socks_reply(_NOT_ALLOWED if is_refused else _UNREACHABLE)
    if is_refused:
        return _http_error(b"403 Forbidden", str(error))
    return _http_error(b"502 Bad Gateway", f"cannot connect to {request.host}")


async def _read_socks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> ProxyRequest:
    await _read_with_length(reader)  # The authentication methods do not matter, because the socket shows the user.
    writer.write(_NO_AUTHENTICATION)
    header = await reader.readexactly(len(_CONNECT) + 1)
    address_type = header[-1]
    if not header.startswith(_CONNECT) or address_type not in (_IPV4, _NAME, _IPV6):
        raise ValueError("not a CONNECT request")
    if address_type == _NAME:
        name = await _read_with_length(reader)
        host = name.decode("ascii")
    else:
        packed = await reader.readexactly(4 if address_type == _IPV4 else 16)
        host = str(ip_address(packed))
    port = int.from_bytes(await reader.readexactly(2))
    return ProxyRequest(host.lower().strip("[]"), port, is_socks=True)


async def _read_with_length(reader: asyncio.StreamReader) -> bytes:
    length = ord(await reader.readexactly(1))
    return await reader.readexactly(length)


def _socks_reply(code: int) -> bytes:
    unused_address_and_port = bytes(6)
    return _SOCKS_VERSION + bytes([code, 0, _IPV4]) + unused_address_and_port


def _parse_http(head: bytes) -> ProxyRequest:
    """Parse the head of a CONNECT request, or of one with an http:// URL."""
    request_line, *headers = head.removesuffix(b"\r\n\r\n").split(b"\r\n")
    method, target, version = request_line.decode("ascii").split(" ")
    url = urlsplit(f"http://{target}" if method == "CONNECT" else target)
    if url.scheme != "http" or not url.hostname:
        raise ValueError("not a request for a proxy")
    if method == "CONNECT":
        return ProxyRequest(url.hostname, url.port or 443)

    path = url.path or "/"
    if url.query:
        path += f"?{url.query}"
    lines = [f"{method} {path} {version}".encode()]
    lines += [header for header in headers if not header.lower().startswith((b"proxy-", b"connection:"))]
    # The rest is copied unread, so the connection must not be reused: the next request could be for another host.
    is_upgrade = any(header.lower().startswith(b"upgrade:") for header in headers)
    lines.append(b"Connection: upgrade, close" if is_upgrade else b"Connection: close")
    return ProxyRequest(url.hostname, url.port or 80, head=b"\r\n".join(lines) + b"\r\n\r\n")


def _http_error(status: bytes, message: str) -> bytes:
    body = f"{message}\n".encode()
    return b"HTTP/1.1 %b\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)
