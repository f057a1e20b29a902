"""Time limits and error reporting shared by the broker clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import parse_qs, unquote, urlsplit

from coordinator.common.model.errors import BackendUnavailable
from worker_agent.tasks.backends.interface import TIMEOUT_S


def location(url: str) -> str:
    """Return a broker's address and database, which are safe to show."""
    parts = urlsplit(url)
    return parts.netloc.rpartition("@")[2] + parts.path.removesuffix("/0").rstrip("/")


class Endpoint:
    """A broker's address, which is safe to show. The rest of its URL is secret."""

    def __init__(self, product: str, url: str) -> None:
        parts = urlsplit(url)
        self.address = parts.netloc.rpartition("@")[2]
        self._product = product
        password = parts.password or ""
        self._secrets = [password, unquote(password), *parse_qs(parts.query).get("password", [])]

    def unavailable(self, reason: str) -> BackendUnavailable:
        """Build the error for a failure, with any password removed from `reason`."""
        return BackendUnavailable(f"{self._product} at {self.address} is unavailable: {self.redact(reason)}")

    def redact(self, reason: str) -> str:
        """Remove any password, and the final period, from a library's message."""
        for secret in filter(None, self._secrets):
            reason = reason.replace(secret, "<redacted>")
        return reason.rstrip(".")

    @asynccontextmanager
    async def request(self, timeout_s: float = TIMEOUT_S) -> AsyncIterator[None]:
        """Limit the duration of a client library call, and convert any failure to BackendUnavailable."""
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            raise self.unavailable(f"no response within {timeout_s:g} s") from None
        except asyncio.CancelledError:
            # aio-pika cancels pending calls when it loses the connection.
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            raise self.unavailable("connection closed") from None
        except Exception as error:  # Both libraries also raise built-in errors on a closed connection.
            raise self.unavailable(str(error) or type(error).__name__) from None
