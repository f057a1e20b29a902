"""Connect through the HTTP proxy that the worker's environment names, such as a company's."""

from __future__ import annotations

import asyncio
import base64
import re
import urllib.request
from urllib.parse import SplitResult, unquote, urlsplit

from coordinator.common.config.addresses import join_address
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.hosts import Address

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def find_upstream_proxy() -> SplitResult | None:
    """Return the proxy's URL, if there is one. Raises ConfigError if it is unusable."""
    proxies = urllib.request.getproxies()
    url = proxies.get("https") or proxies.get("http") or proxies.get("all")
    if not url:
        return None
    try:
        proxy = urlsplit(url if "://" in url else f"http://{url}")
        if proxy.scheme == "http" and proxy.hostname and proxy.port != 0:
            return proxy
    except ValueError:
        pass
    # The URL may hold a password.
    raise ConfigError(["cannot use the proxy in the environment; set HTTPS_PROXY to http://HOST:PORT"])


async def open_tunnel(proxy: SplitResult, address: Address, port: int) -> Streams:
    """Connect through an HTTP proxy. It gets the address, because it could resolve the name differently."""
    target = join_address(str(address), port)
    request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n"
    if proxy.username:
        credentials = unquote(f"{proxy.username}:{proxy.password or ''}")
        login = base64.b64encode(credentials.encode()).decode()
        request += f"Proxy-Authorization: Basic {login}\r\n"
    reader, writer = await asyncio.open_connection(proxy.hostname, proxy.port or 80)
    try:
        writer.write(f"{request}\r\n".encode())
        try:
            status = (await reader.readuntil(b"\r\n\r\n")).splitlines()[0]
        except asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            status = b""
        if not re.match(rb"HTTP/1\.\d 2", status):
            raise ConnectionError(f"the proxy {proxy.hostname} replied {status[:100]!r} to CONNECT {target}")
    except BaseException:
        writer.close()
        raise
    return reader, writer
