"""An aiohttp transport for py-consul.

py-consul's own asyncio client (`consul.aio`, as of 1.8.0) uses deprecated aiohttp arguments, loads certificates even
for plain HTTP, and supports only session-wide timeouts. Its base classes accept any HTTP client.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import aiohttp
import consul.base
from consul.callback import CB
from yarl import URL

from coordinator.common.config.addresses import bracketed, split_address
from coordinator.common.discovery.consul_access import ConsulAccess, read_token
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.threads import in_thread

CONNECT_TIMEOUT_S = 2.0


class _SessionAdapter(consul.base.HTTPClient):  # type: ignore[misc]
    """Sends py-consul's requests through an aiohttp session. Each method returns a coroutine."""

    def __init__(self, access: ConsulAccess) -> None:
        host, port = split_address(access.address)
        super().__init__(bracketed(host), port, "https" if access.tls else "http")
        self._server_name = access.server_name
        path = access.socket_path
        # Blocking queries are slow by design, so callers set their own request timeouts.
        self._session = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(path) if path else aiohttp.TCPConnector(ssl=access.tls or True),
            headers=access.headers,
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
        async with self._session.request(
            method, url, headers=headers, data=data, server_hostname=self._server_name
        ) as response:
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

    def __init__(self, access: ConsulAccess, datacenter: str = "") -> None:
        self._access = access
        # Passing a host keeps py-consul from parsing CONSUL_HTTP_ADDR itself.
        super().__init__(host=access.address, dc=datacenter or None)
        # py-consul would treat an empty CONSUL_HTTP_TOKEN, common in containers, as a token.
        self.token = access.token or None

    def http_connect(self, *_: object) -> _SessionAdapter:
        return _SessionAdapter(self._access)

    async def reread_token(self) -> None:
        """Pick up a rotated token file. Keep the current token while the file is missing or empty."""
        if self._access.token_file:
            with suppress(ConfigError):
                self.token = await in_thread(read_token, self._access.token_file) or self.token

    async def remove_from_catalog(self, node: str, service_id: str) -> None:
        """Remove a node's service. Consul rejects `catalog.deregister`, which puts the token into the body too."""
        body = json.dumps({"Datacenter": self.dc or "", "Node": node, "ServiceID": service_id})
        await self.http.put(CB.boolean(), "/v1/catalog/deregister", data=body, headers=self.prepare_headers())

    async def close(self) -> None:
        """Close the connections."""
        await self.http.close()
