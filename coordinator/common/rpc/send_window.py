"""A stream's send queue. It batches messages into parts so that they share the cost of one write.

gRPC's flow control counts bytes. It accepts thousands of small parts but delivers one per event loop iteration, so they
could queue for seconds at a busy reader. Parts are therefore numbered and acknowledged, and at most `UNREAD_MAX` are
unacknowledged. Messages that arrive meanwhile join the next part.

Acks are piggybacked on the reader's own messages. A standalone ack is sent just before the writer would block. It does
not count against the window, so the two sides cannot deadlock.
"""

from __future__ import annotations

import asyncio
from collections import deque

from google.protobuf.message import Message

PART_BYTES = 4 << 20
"""The size limit of a part. A larger message is sent alone and still fits gRPC's limit."""
UNREAD_MAX = 4
ACK_AFTER_PARTS = 3
"""Number of parts (message batches) read but unacknowledged at which the reader sends a standalone ack.

This is part of the protocol: it must be less than every writer's `UNREAD_MAX`.
"""


class SendWindow[Sent: Message]:
    """A FIFO queue of outgoing messages. Bound to one event loop."""

    def __init__(self) -> None:
        self.bytes = 0
        """The total size of the queued messages."""
        self.is_over = False
        """Whether the window has stopped accepting and returning messages."""
        self._waiting: deque[tuple[int, Sent]] = deque()
        self._changed = asyncio.Event()
        self._sent_part = self._acked_part = 0
        """Numbers of the last part (message batch) sent, and of the last one that the peer has acknowledged."""
        self._read_part = self._ack_sent_part = 0
        """Numbers of the last part read from the peer, and of the last one acknowledged to it."""

    def put(self, message: Sent) -> None:
        """Queue a message, or drop it if the window has ended."""
        if not self.is_over:
            size = message.ByteSize()
            self._waiting.append((size, message))
            self.bytes += size
            self._changed.set()

    def end(self) -> None:
        """End the window, making `take` return None."""
        self.is_over = True
        self._changed.set()

    def rest(self) -> list[Sent]:
        """Return the unsent messages."""
        return [message for _, message in self._waiting]

    async def take(self) -> list[Sent] | None:
        """Wait for the next sendable part. Return [] if only an ack is due, or None once the window has ended."""
        while not self.is_over:
            if self._waiting and self._has_room:
                return self._part()
            if self._is_ack_due:
                return []
            self._changed.clear()
            await self._changed.wait()
        return None

    def number_part(self) -> int:
        """Allocate the number of the part being written."""
        self._sent_part += 1
        return self._sent_part

    def record_ack(self, part: int) -> None:
        """Record that the peer has read everything up to `part`."""
        self._acked_part = max(self._acked_part, part)
        if self._waiting:
            self._changed.set()

    def note_read(self, part: int) -> None:
        """Record that the peer's `part` was read. Unnumbered parts are 0."""
        self._read_part = max(self._read_part, part)
        if self._is_ack_due:
            self._changed.set()

    def take_ack(self) -> int:
        """Return the ack to include in the message being written, and mark it as sent."""
        self._ack_sent_part = self._read_part
        return self._ack_sent_part

    @property
    def _has_room(self) -> bool:
        return self._sent_part - self._acked_part < UNREAD_MAX

    @property
    def _is_ack_due(self) -> bool:
        return self._read_part - self._ack_sent_part >= ACK_AFTER_PARTS

    def _part(self) -> list[Sent]:
        part: list[Sent] = []
        part_bytes = 0
        while self._waiting and (not part or part_bytes + self._waiting[0][0] <= PART_BYTES):
            size, message = self._waiting.popleft()
            part.append(message)
            part_bytes += size
        self.bytes -= part_bytes
        return part
