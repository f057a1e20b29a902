"""The connections of one client, and the base classes of the namespaces that share them.

A namespace, such as `cluster.cron`, needs nothing but a `Connection`. A feature's commands can therefore use their own
namespace without importing `coordinator.client`, which imports every feature.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from copy import copy
from typing import Any

from coordinator.api.conversion import Record, to_proto
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.rpc.blocking import Blocking
from coordinator.common.rpc.forks import is_forked
from coordinator.common.rpc.loop_thread import LoopThread
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials


class Connection:
    """Links to the masters and workers. They open on first use, and are bound to that event loop."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float,
        credentials: Credentials | None,
        rng: random.Random | None = None,
    ) -> None:
        rng = rng or random.Random()
        self.masters = Masters(addresses, timeout_s=timeout_s, credentials=credentials, rng=rng)
        self.workers = WorkerLinks(credentials)
        self.instances = WorkerLinks(credentials, Role.INSTANCE)
        """Connections to stateless workers, used only to query those workers' own state."""
        self.state_calls = StateCalls(self.masters, self.workers, rng)
        self.workers.use_detours(self._shard_workers)
        self.thread = LoopThread("cluster-client", self.close)
        """Runs the calls of blocking namespaces. It starts with the first one."""
        self._shared: dict[object, Any] = {}
        self._sharing = threading.RLock()
        """Several threads may use a blocking client's namespace for the first time at once."""
        self._closers: list[Callable[[], Awaitable[None]]] = [
            self.masters.close,
            self.workers.close,
            self.instances.close,
            self.state_calls.close,
        ]

    async def _shard_workers(self) -> set[str]:
        table = await self.state_calls.map.table(self.masters.timeout_s)
        return table.worker_addresses()

    def shared[T](self, create: Callable[[Connection], T]) -> T:
        """Return the object that `create(connection)` builds, creating it on first use."""
        with self._sharing:
            if create not in self._shared:
                self._shared[create] = create(self)
        result: T = self._shared[create]
        return result

    def sharing_only[T](self, create: Callable[[Connection], T], value: T) -> Connection:
        """Return a view with the same links, in which `shared(create)` is `value` and all else is built anew."""
        view = copy(self)
        view._shared = {create: value}
        return view

    def on_close(self, close: Callable[[], Awaitable[None]]) -> None:
        """Have `close` awaited while the links are still open. The last one registered runs first."""
        self._closers.append(close)

    async def close(self) -> None:
        """Close all links. Calls in progress fail."""
        if is_forked():
            return  # The links belong to the parent.
        async with AsyncExitStack() as stack:
            for close in self._closers:
                stack.push_async_callback(close)


class Namespace:
    """A group of related asyncio calls."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._masters = connection.masters
        self._workers = connection.workers


class BlockingNamespace[Wrapped](Blocking[Wrapped]):
    """The blocking form of the namespace class in `_ASYNC`."""

    _ASYNC: Callable[[Connection], Wrapped]

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.shared(self._ASYNC), connection.thread)


def encode_record(record: Record) -> Any:
    """Convert a caller's record to its message. Raises InvalidRequest."""
    try:
        return to_proto(record)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"invalid {type(record).__name__}: {error}") from None
