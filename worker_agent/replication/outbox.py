"""What waits to go to one peer: rows of copies let all else pass.

A chunk of a copy has half a megabyte; what a write, a lease or a hand-over waits for has some hundred bytes. So at most
one chunk leaves with each part, and the small messages of other shards go ahead of it. Those of one shard keep their
order.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque

from coordinator.api.v1 import replication_pb2
from coordinator.client.outbox import PART_BYTES, Outbox

ShardMessage = replication_pb2.ShardMessage

FRAME_BYTES_MAX = 12 << 20
"""Of messages that leave together, unless one alone has more: gRPC takes 16 MiB, and one write may have 8."""


class PeerOutbox(Outbox[ShardMessage]):
    """Messages about many shards."""

    def __init__(self) -> None:
        super().__init__()
        self._rows: deque[ShardMessage] = deque()
        """Chunks, and what was said of their shards after them."""
        self._behind: Counter[int] = Counter()
        """By shard, its messages among those."""
        self._waits_since = 0.0

    @property
    def waiting_s(self) -> float:
        """For how long nothing was taken although something was there."""
        return 0.0 if self.is_empty else asyncio.get_running_loop().time() - self._waits_since

    def put(self, message: ShardMessage) -> None:
        """Adds a message; at the end it is dropped."""
        if self.is_empty:
            self._waits_since = asyncio.get_running_loop().time()
        if message.HasField("copy_chunk") or message.shard_id in self._behind:
            if not self.is_over:
                self._rows.append(message)
                self._behind[message.shard_id] += 1
                self.bytes += _size(message)
                self._changed.set()
        else:
            super().put(message)

    def rest(self) -> list[ShardMessage]:
        """What was never given out."""
        return [*super().rest(), *self._rows]

    @property
    def is_empty(self) -> bool:
        """True when nothing waits."""
        return super().is_empty and not self._rows

    def _part(self) -> list[ShardMessage]:
        self._waits_since = asyncio.get_running_loop().time()
        before = self.bytes
        part = super()._part()
        if self._waiting or not self._rows:
            return part  # What still waits may be of a shard whose rows were said later.
        has_chunk, rows_bytes, beside_bytes = False, 0, before - self.bytes
        while self._rows and rows_bytes < PART_BYTES and not (has_chunk and self._rows[0].HasField("copy_chunk")):
            size = _size(self._rows[0])
            if part and beside_bytes + rows_bytes + size > FRAME_BYTES_MAX:
                break
            message = self._rows.popleft()
            has_chunk = has_chunk or message.HasField("copy_chunk")
            self._behind[message.shard_id] -= 1
            rows_bytes += size
            part.append(message)
        self.bytes -= rows_bytes
        self._behind += Counter()  # Forgets those with none.
        return part


def _size(message: ShardMessage) -> int:
    """In bytes, about. To tell the exact one protobuf writes the whole message, which is dear for a chunk."""
    return len(message.copy_chunk.rows) if message.HasField("copy_chunk") else message.ByteSize()
