"""Read and change the stored row of one connection, from a handler. Nothing here is recorded in a journal."""

from __future__ import annotations

import secrets
from collections.abc import Callable

from coordinator.api.v1.connection_pb2 import ConnectionRow, ConnectionWrite
from coordinator.common.model.errors import VersionConflict
from worker_agent.common.protocol.requests import ReadConnection, Runtime, WriteConnection


class ConnectionStore:
    """The row of the task's user for the connection `name`."""

    def __init__(self, runtime: Runtime, name: str) -> None:
        self._runtime = runtime
        self._name = name

    async def read(self) -> ConnectionRow:
        """Return the row as it is now, which may be empty."""
        encoded = await self._runtime.call(ReadConnection(self._name))
        return ConnectionRow.FromString(bytes.fromhex(encoded))

    async def update[T](self, change: Callable[[ConnectionRow], T]) -> T:
        """Let a function change the row in place, and return its result once that is durable.

        After a conflict, as with a browser's return or an operator's disconnection, it is called again.
        """
        while True:
            old = await self.read()
            write = ConnectionWrite(name=self._name, expected_revision=old.revision, row=old)
            result = change(write.row)
            if write.row == old:
                return result
            write.row.revision = secrets.token_hex(8)
            try:
                await self._runtime.call(WriteConnection(write.SerializeToString().hex()))
            except VersionConflict:
                continue
            return result
