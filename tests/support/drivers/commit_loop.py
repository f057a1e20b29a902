"""Run real stores on a commit loop, without replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from coordinator.common.model import HASH_SPACE
from tests.unit.worker_agent.cluster.storage.test_store import record
from worker_agent.cluster.storage.commit_loop import LOG_BYTES, CommitLoop
from worker_agent.cluster.storage.files import store_path
from worker_agent.cluster.storage.operations import (
    AppendRecords,
    ApplyLog,
    Flushed,
    StoreDone,
    StoreFailed,
    StoreOperation,
)
from worker_agent.cluster.storage.pools import Pools
from worker_agent.cluster.storage.queue import StoreQueue
from worker_agent.cluster.storage.store import DEFAULT_SETTINGS, ShardStore, create_store


@asynccontextmanager
async def commit_loop(
    directory: Path, log_bytes: int = LOG_BYTES, pools: Pools | None = None
) -> AsyncIterator[CommitLoop]:
    """Recover a directory and yield its commit loop."""
    commits = CommitLoop(directory, pools, log_bytes)
    try:
        await commits.recover(DEFAULT_SETTINGS)
        yield commits
    finally:
        await commits.close()


class QueuedStore:
    """A store whose operations can be awaited."""

    def __init__(self, directory: Path, shard_id: int, commits: CommitLoop) -> None:
        self.path = store_path(directory, shard_id)
        self.commits = commits
        self._events: asyncio.Queue[StoreDone | StoreFailed] = asyncio.Queue()
        store = ShardStore(self.path) if self.path.exists() else create_store(self.path, shard_id, 0, HASH_SPACE)
        self.queue = StoreQueue(store, commits, self._on_event)

    def _on_event(self, event: StoreDone | StoreFailed | Flushed) -> None:
        if not isinstance(event, Flushed):
            self._events.put_nowait(event)

    async def run(self, operation: StoreOperation) -> StoreDone:
        """Run an operation, and raise its error if it fails."""
        self.queue.put(operation)
        self.queue.start()
        event = await self._events.get()
        if isinstance(event, StoreFailed):
            raise event.error
        return event

    async def append(self, changes: Mapping[str, bytes | None]) -> int:
        """Append a record for the user "ann" and return its sequence."""
        sequence = self.queue.buffer.position.last + 1
        await self.run(AppendRecords((record(sequence, "ann", changes),)))
        return sequence

    async def write(self, changes: Mapping[str, bytes | None]) -> None:
        """Append and apply a record."""
        await self.run(ApplyLog(await self.append(changes), keeps_tombstones=False))

    async def flush(self) -> None:
        """Write the buffer to the database."""
        await self.queue.call(lambda store: None)


@asynccontextmanager
async def queued_stores(
    directory: Path, count: int, log_bytes: int = LOG_BYTES, pools: Pools | None = None
) -> AsyncIterator[list[QueuedStore]]:
    """Open or create the stores of shards 1 to `count` on one commit loop."""
    async with commit_loop(directory, log_bytes, pools) as commits, AsyncExitStack() as stack:
        stores = [QueuedStore(directory, shard_id, commits) for shard_id in range(1, count + 1)]
        for store in stores:
            stack.push_async_callback(store.queue.close)
        yield stores
