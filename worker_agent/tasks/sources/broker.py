"""What a consumer needs from a broker, and the time limit and error reporting that the two clients share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol
from urllib.parse import parse_qs, unquote, urlsplit

from coordinator.common.model.errors import BackendUnavailable

TIMEOUT_S = 5.0
WINDOW_MESSAGES = 200
MESSAGE_BYTES_MAX = 256 << 10


class Delivery(NamedTuple):
    """A message that the broker keeps until it is settled."""

    body: bytes
    """Cut to one byte more than `MESSAGE_BYTES_MAX`."""
    tag: int = 0


class Settlement(NamedTuple):
    """A message that may leave the broker."""

    delivery: Delivery
    dead_letter: bytes | None = None
    """None if it has become a task."""


class Broker(Protocol):
    """One connection to a source. It never retries. Failures raise BackendUnavailable, without any password."""

    async def open(self) -> None:
        """Connect."""

    async def window(self) -> list[Delivery]:
        """Return the first unsettled messages in order, including those returned before, or none after a short wait."""

    async def settle(self, settled: Sequence[Settlement]) -> None:
        """Remove messages, each after storing its dead letter if it has one."""

    async def close(self) -> None:
        """Release the connection, even if `open` failed. Never raises."""


class BrokerAddress:
    """A broker's address, which is safe to show. The rest of its URL is secret."""

    def __init__(self, product: str, url: str) -> None:
        parts = urlsplit(url)
        self._address = parts.netloc.rpartition("@")[2]
        self._product = product
        password = parts.password or ""
        self._secrets = [password, unquote(password), *parse_qs(parts.query).get("password", [])]

    def unavailable(self, reason: str) -> BackendUnavailable:
        """Build the error for a failure, with any password removed from `reason`."""
        for secret in filter(None, self._secrets):
            reason = reason.replace(secret, "<redacted>")
        return BackendUnavailable(f"{self._product} at {self._address} is unavailable: {reason.rstrip('.')}")

    @asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """Limit the duration of a client library call, and convert any failure to BackendUnavailable."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        except TimeoutError:
            raise self.unavailable(f"no response within {TIMEOUT_S:g} s") from None
        except asyncio.CancelledError:  # aio-pika cancels pending calls when it loses the connection.
            raise self.unavailable("connection closed") from None
        except Exception as error:  # Both libraries also raise built-in errors on a closed connection.
            raise self.unavailable(str(error) or type(error).__name__) from None
        finally:
            task = asyncio.current_task()
            if task and task.cancelling():  # Our own cancellation, which the library may have turned into an error.
                raise asyncio.CancelledError
