"""The resources that the tasks of a handler process share, such as connection pools."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Protocol, cast

from worker_agent.common.protocol.settings import SdkSettings


class Resource(Protocol):
    """An object that lives as long as its process. It may be constructed in any thread."""

    async def close(self) -> None:
        """Release connections and child processes."""


class Resources:
    """Creates each resource on first use, so that an app pays only for what it uses."""

    def __init__(self, settings: SdkSettings) -> None:
        self.settings = settings
        self._created: dict[object, Resource] = {}
        self._lock = threading.Lock()

    def get[R: Resource](self, factory: Callable[[SdkSettings], R]) -> R:
        """Return the process's shared resource for a factory, and create it with `factory(settings)` on first use."""
        with self._lock:
            if factory not in self._created:
                self._created[factory] = factory(self.settings)
            return cast(R, self._created[factory])

    def find[R: Resource](self, factory: Callable[[SdkSettings], R]) -> R | None:
        """Return the resource that `get` has created with this factory, or None if there is none yet."""
        return cast(R | None, self._created.get(factory))

    async def close(self) -> None:
        """Close all resources, newest first, even if one fails."""
        async with AsyncExitStack() as stack:
            for resource in self._created.values():
                stack.push_async_callback(resource.close)
            self._created.clear()
