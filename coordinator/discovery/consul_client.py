"""An aiohttp transport for py-consul.

py-consul's own asyncio client (`consul.aio`, as of 1.8.0) uses deprecated aiohttp arguments, loads certificates even
for plain HTTP, and supports only session-wide timeouts. Its base classes accept any HTTP client.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any

import aiohttp
import consul.base
from yarl import URL

from coordinator.config.settings import ConsulSettings

CONNECT_TIMEOUT_S = 2.0


class _SessionAdapter(consul.base.HTTPClient):  # type: ignore[misc]
    """Sends py-consul's requests through an aiohttp session. Each method returns a coroutine."""

    def __init__(self, host: str, port: int, scheme: str, verify: bool | str, cert: object) -> None:
        super().__init__(f"[{host}]" if ":" in host else host, port, scheme, verify, cert)
        security: ssl.SSLContext | bool = True
        if isinstance(verify, str):
            security = ssl.create_default_context(cafile=verify)
        elif not verify:
            security = False
        # Blocking queries are slow by design, so callers set their own request timeouts.
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=security),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S),
        )

    async def _request(
        self,
        method: str,
        callback: Callable[[Any], Any],
        path: str,
        params: list[tuple[str, Any]] | None,
        headers: dict[str, str] | None,
        data: str | bytes | None = None,
    ) -> Any:
        url = URL(self.uri(path, params), encoded=True)
        async with self._session.request(method, url, headers=headers, data=data) as response:
            return callback(consul.base.Response(response.status, response.headers, await response.text()))

    def get(self, callback: Any, path: str, params: Any = None, headers: Any = None, **_: Any) -> Any:
        return self._request("GET", callback, path, params, headers)

    def put(self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None, **_: Any) -> Any:
        return self._request("PUT", callback, path, params, headers, data)

    def delete(
        self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None, **_: Any
    ) -> Any:
        return self._request("DELETE", callback, path, params, headers, data)

    def post(self, callback: Any, path: str, params: Any = None, data: Any = "", headers: Any = None, **_: Any) -> Any:
        return self._request("POST", callback, path, params, headers, data)

    async def close(self) -> None:
        await self._session.close()


class ConsulClient(consul.base.Consul):  # type: ignore[misc]
    """The py-consul API as coroutines. Create it on a running event loop, and call `close` when done."""

    http: _SessionAdapter

    def __init__(self, settings: ConsulSettings) -> None:
        host, _, port = settings.address.rpartition(":")
        super().__init__(
            host=host.strip("[]"),
            port=int(port),
            scheme=settings.scheme,
            token=settings.token or None,
            dc=settings.datacenter or None,
        )
        # py-consul would treat an empty CONSUL_HTTP_TOKEN, common in containers, as a token.
        self.token = settings.token or None

    def http_connect(
        self, host: str, port: int, scheme: str, verify: bool | str = True, cert: object = None
    ) -> _SessionAdapter:
        return _SessionAdapter(host, port, scheme, verify, cert)

    async def close(self) -> None:
        """Close the connections."""
        await self.http.close()
