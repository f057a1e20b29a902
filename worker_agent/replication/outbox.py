"""The send queue for one peer, in which copy chunks have the lowest priority.

A chunk is half a megabyte, while writes, leases and handoffs wait for messages of a few hundred bytes. Each frame
therefore carries at most one chunk, and other shards' messages overtake it. Messages of one shard stay in order.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque

from coordinator.api.v1 import replication_pb2
from coordinator.common.rpc.outbox import PART_BYTES, Outbox

ShardMessage = replication_pb2.ShardMessage

FRAME_BYTES_MAX = 12 << 20
"""Frame size limit, unless a single message is larger. gRPC accepts 16 MiB, and one write can be 8 MiB."""


class PeerOutbox(Outbox[ShardMessage]):
    """Queues the messages of all shards shared with one peer."""

    def __init__(self) -> None:
        super().__init__()
        self._bulk: deque[ShardMessage] = deque()
        """Chunks, and later messages of the same shards."""
        self._bulk_counts: Counter[int] = Counter()
        """Number of messages in `_bulk`, by shard."""
        self._waits_since = 0.0

    @property
    def waiting_s(self) -> float:
        """How long the queue has been non-empty without being read."""
        return 0.0 if self.is_empty else asyncio.get_running_loop().time() - self._waits_since

    def put(self, message: ShardMessage) -> None:
        """Queue a message, or drop it if the outbox is closed."""
        if self.is_empty:
            self._waits_since = asyncio.get_running_loop().time()
        if message.HasField("copy_chunk") or message.shard_id in self._bulk_counts:
            if not self.is_over:
                self._bulk.append(message)
                self._bulk_counts[message.shard_id] += 1
                self.bytes += _size(message)
                self._changed.set()
        else:
            super().put(message)

    def rest(self) -> list[ShardMessage]:
        """Return the unsent messages."""
        return [*super().rest(), *self._bulk]

    @property
    def is_empty(self) -> bool:
        """Whether no message is queued."""
        return super().is_empty and not self._bulk

    def _part(self) -> list[ShardMessage]:
        self._waits_since = asyncio.get_running_loop().time()
        before = self.bytes
        part = super()._part()
        if self._waiting or not self._bulk:
            return part  # A remaining message may have to precede a chunk of the same shard.
        has_chunk, bulk_bytes, priority_bytes = False, 0, before - self.bytes
        while self._bulk and bulk_bytes < PART_BYTES and not (has_chunk and self._bulk[0].HasField("copy_chunk")):
            size = _size(self._bulk[0])
            if part and priority_bytes + bulk_bytes + size > FRAME_BYTES_MAX:
                break
            message = self._bulk.popleft()
            has_chunk = has_chunk or message.HasField("copy_chunk")
            self._bulk_counts[message.shard_id] -= 1
            bulk_bytes += size
            part.append(message)
        self.bytes -= bulk_bytes
        self._bulk_counts += Counter()  # Removes zero counts.
        return part


def _size(message: ShardMessage) -> int:
    """Estimate the size in bytes. ByteSize() serializes the message, which is expensive for a chunk."""
    return len(message.copy_chunk.rows) if message.HasField("copy_chunk") else message.ByteSize()
