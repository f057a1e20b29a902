"""What the model calls of one handler process share: the operator's accounts, and connections for raw requests."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from coordinator.apps.common.providers import OPENAI
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.accounts import NO_KEY, Accounts
from worker_agent.runtime.llm.providers import KeyOwner, Providers
from worker_agent.runtime.llm.recognition import environment_keys, keys_of

if TYPE_CHECKING:
    import httpx2

CONNECT_TIMEOUT_S = 10.0
IDLE_CONNECTIONS_MAX = 100


class ModelEndpoint:
    """The `[llm]` settings, provider accounts and HTTP client that the model calls of one process share."""

    def __init__(self, settings: SdkSettings) -> None:
        self.settings = settings.llm
        self.accounts = Accounts(settings.llm)
        self.providers = Providers()
        self._http: httpx2.AsyncClient | None = None
        self._creating = asyncio.Lock()

    def account_of(self, request: Any) -> KeyOwner:
        """Return the API keys of any client's HTTP request, and whether all of them are configured on the worker."""
        keys = keys_of(request) or frozenset([NO_KEY])
        unknown = keys - environment_keys()
        if unknown and str(request.url).startswith(f"{self.accounts.url(OPENAI)}/"):
            with suppress(ConfigError):
                unknown -= {self.accounts.get(OPENAI).key}
        return KeyOwner(keys, is_shared=not unknown)

    async def http(self) -> httpx2.AsyncClient:
        """Return the client for requests that need no provider's library. Raises ConfigError."""
        async with self._creating:
            if self._http is None:
                # The import and the certificates would stall every other task.
                self._http = await asyncio.to_thread(self._create_http)
        return self._http

    async def close(self) -> None:
        """Close the pooled connections."""
        if self._http is not None:
            await self._http.aclose()

    def _create_http(self) -> httpx2.AsyncClient:
        with requires_extra("llm", "ctx.llm"):
            import httpx2
        return httpx2.AsyncClient(**http_options(self.settings))


def http_options(settings: LlmSettings) -> dict[str, Any]:
    """Return the arguments of an `httpx2.AsyncClient` for model calls."""
    import httpx2

    return {
        "timeout": httpx2.Timeout(settings.timeout_s, connect=CONNECT_TIMEOUT_S),
        # The pool's slots limit the calls. By default, the 101st stream would wait for a connection.
        "limits": httpx2.Limits(max_connections=None, max_keepalive_connections=IDLE_CONNECTIONS_MAX),
        "follow_redirects": True,
    }
