"""What a dispatcher needs from a queue backend.

A `RecordStore` holds the task records and is the source of truth. A `Backlog` is a broker queue that carries the ids
of runnable tasks. If a queue has a backlog, its tasks are claimed only after the broker has delivered them.

    backend     records     backlog
    embedded    shard rows  none
    redis       Redis       a list, for the critical queue
    rabbitmq    shard rows  a durable priority queue

The store for shard rows is in worker_agent/state/embedded.py.

Each object serves one partition over one connection, and never retries or reconnects. A method that fails, or gets no
answer within `TIMEOUT_S`, raises BackendUnavailable with a message that has no password. The dispatcher then closes
the object and opens a new one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from coordinator.features.tasks.model import Priority

TIMEOUT_S = 2.0


class RecordStore(Protocol):
    """A durable ordered map with one fenced writer. Keys are ASCII. Reads may overlap a commit; commits never do."""

    async def open(self, fence: int) -> None:
        """Connect and become the writer. `fence` is below 2^53 and grows with each opening.

        Raises:
            NotPrimary: The store has seen a higher fence.
        """

    async def commit(self, rows: Mapping[str, bytes | None]) -> None:
        """Write up to 5,000 rows atomically; None deletes a row. A commit that raises may have been applied.

        Raises:
            NotPrimary: The stored fence is not this writer's: another has opened the store, or it lost its data.
        """

    async def read(self, keys: Sequence[str]) -> list[bytes | None]:
        """Return the value of each key, or None if it does not exist. May raise NotPrimary, like `commit`."""

    async def scan(self, prefix: str, after: str, limit: int) -> list[tuple[str, bytes]]:
        """Return up to `limit` rows whose keys have the prefix and are greater than `after`, in key order."""

    async def close(self) -> None:
        """Release the connection, even if `open` failed. Never raises."""


class Backlog(Protocol):
    """The runnable task ids of one queue, first in, first out within each class.

    It needs no fence, because a delivery only permits a claim and the claim is fenced. After each `open`, the
    dispatcher publishes every id that it still waits for, so lost and duplicate messages are harmless.
    """

    async def open(self) -> None:
        """Connect and become the only consumer of an empty queue. A deposed dispatcher gets no further ids."""

    async def publish(self, tasks: Sequence[tuple[str, Priority]]) -> None:
        """Append task ids and wait for the broker's confirmation."""

    async def receive(self) -> list[str]:
        """Wait without a time limit for deliveries. Runs concurrently with `publish` and `ack`.

        Unacked deliveries are not limited, so prefetched tasks never delay a more urgent one.

        Raises:
            BackendUnavailable: The connection or the consumer was lost.
        """

    async def ack(self, task_ids: Sequence[str]) -> None:
        """Remove all messages that `receive` has returned for these ids. Unknown ids are ignored."""

    async def close(self) -> None:
        """Release the connection, even if `open` failed. Never raises."""
