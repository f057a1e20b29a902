"""Declare pages and actions, and give them access to the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import InvalidRequest
from coordinator.ui.cache import REFRESH_S, CachedRead, ReadCache
from coordinator.ui.security import User

Context = dict[str, Any]
"""The variables of a template."""


@dataclass(slots=True)
class View:
    """The context of one authorized dashboard request: its user, its parameters and cached access to the cluster."""

    cluster: AsyncClusterClient
    cache: ReadCache
    user: User
    parameters: Mapping[str, str]
    """The request's parameters by name: the path and query parameters of a GET, or the form fields of a POST."""
    now_ms: int
    failures: list[CachedRead] = field(default_factory=list)

    def text(self, name: str) -> str:
        """Return a parameter, or "" if it is missing."""
        return self.parameters.get(name, "")

    def number[Number: (int, float)](self, name: str, kind: type[Number], default: str = "") -> Number:
        """Return a parameter as a number that fits the API's 64-bit fields. Raises InvalidRequest."""
        try:
            if 0 <= (value := kind(self.text(name) or default)) < 2**63:
                return value
        except ValueError:
            pass
        noun = "whole number" if kind is int else "number"
        raise InvalidRequest(f"invalid {name} {self.text(name)[:40]!r}; use a {noun} from 0 to 9e18")

    async def read[T](
        self, fetch: Callable[..., Awaitable[T]], *arguments: Any, interval_s: float = REFRESH_S, **options: Any
    ) -> T | None:
        """Call `fetch` through the cache. On failure, return its last result or None, and put the error on the page.

        The function and its arguments are the cache key, so do not pass a lambda.
        """
        key = (fetch, arguments, tuple(options.items()))
        reading = await self.cache.read(key, lambda: fetch(*arguments, **options), interval_s)
        if reading.error:
            self.failures.append(reading)
        value: T | None = reading.value
        return value

    async def read_as[T](
        self, method: str, fetch: Callable[..., Awaitable[T]], *arguments: Any, **options: Any
    ) -> T | None:
        """Like `read`, but return None without a call if the user's role may not call "Service/Method"."""
        return await self.read(fetch, *arguments, **options) if self.user.may(method) else None


async def gather(**reads: Awaitable[Any]) -> Context:
    """Run reads concurrently and return their results by name."""
    return dict(zip(reads, await asyncio.gather(*reads.values()), strict=True))


class Done(NamedTuple):
    """The result of an action: a confirmation, and optionally the page to open next."""

    message: str
    location: str = ""


class PageRoute(NamedTuple):
    """A GET route. `method` is the most restricted gRPC method whose data it shows, as "Service/Method".

    A part that fewer roles may see is read with `View.read_as`.
    """

    path: str
    method: str
    template: str
    load: Callable[[View], Awaitable[Context]]


class Action(NamedTuple):
    """A POST to /actions/NAME. `method` is the gRPC method that it calls."""

    name: str
    method: str
    run: Callable[[View], Awaitable[Done]]
