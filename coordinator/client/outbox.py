"""What waits to go over one stream: it leaves in parts, so that many messages share the cost of one write.

gRPC's own flow control counts bytes. It takes thousands of small parts at once, and hands the reader one for each turn
of its event loop: before a reader that is busier than its writer they would queue up for seconds. So parts are
numbered, the reader gives receipts for them, and only `UNREAD_MAX` go ahead of those; what comes meanwhile gathers.

A receipt travels with what the reader has to say anyway. It goes alone just before the writer would have to wait, and
needs no room itself: so two sides never wait for each other. A reader that never gave one is not waited for.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Generic, TypeVar

from google.protobuf.message import Message

PART_BYTES = 4 << 20
"""A part takes messages until it is so large; the largest single one is below gRPC's limit beside it."""
UNREAD_MAX = 4
RECEIPT_AFTER_PARTS = 3
"""What the protocols promise; below `UNREAD_MAX` of any writer."""

Sent = TypeVar("Sent", bound=Message)


class Outbox(Generic[Sent]):
    """Messages in their order. Belongs to one event loop."""

    def __init__(self) -> None:
        self.bytes = 0
        """Of the messages that wait."""
        self.is_over = False
        """True once it was ended: nothing more is taken in or given out."""
        self._waiting: deque[tuple[int, Sent]] = deque()
        self._changed = asyncio.Event()
        self._sent_part = self._receipted_part = 0
        """Of this direction."""
        self._read_part = self._told_part = 0
        """Of the other one."""

    def put(self, message: Sent) -> None:
        """Adds a message; at the end it is dropped."""
        if not self.is_over:
            size = message.ByteSize()
            self._waiting.append((size, message))
            self.bytes += size
            self._changed.set()

    def end(self) -> None:
        """Lets `take` return None."""
        self.is_over = True
        self._changed.set()

    def rest(self) -> list[Sent]:
        """What was never given out."""
        return [message for _, message in self._waiting]

    async def take(self) -> list[Sent] | None:
        """The next part, as soon as one may leave; an empty one when only a receipt is due; None at the end."""
        while not self.is_over:
            if not self.is_empty and self._has_room:
                return self._part()
            if self._owes_receipt:
                return []
            self._changed.clear()
            await self._changed.wait()
        return None

    def number_part(self) -> int:
        """The number of a part that is written now."""
        self._sent_part += 1
        return self._sent_part

    def note_receipt(self, part: int) -> None:
        """The other side has read up to this part."""
        self._receipted_part = max(self._receipted_part, part)
        if not self.is_empty:
            self._changed.set()

    def note_read(self, part: int) -> None:
        """This part of the other side was read; 0 for one without a number."""
        self._read_part = max(self._read_part, part)
        if self._owes_receipt:
            self._changed.set()

    def give_receipt(self) -> int:
        """The latest part that was read, for what is written now."""
        self._told_part = self._read_part
        return self._told_part

    @property
    def _has_room(self) -> bool:
        return not self._receipted_part or self._sent_part - self._receipted_part < UNREAD_MAX

    @property
    def _owes_receipt(self) -> bool:
        return self._read_part - self._told_part >= RECEIPT_AFTER_PARTS

    @property
    def is_empty(self) -> bool:
        """True when nothing waits."""
        return not self._waiting

    def _part(self) -> list[Sent]:
        part: list[Sent] = []
        part_bytes = 0
        while self._waiting and (not part or part_bytes + self._waiting[0][0] <= PART_BYTES):
            size, message = self._waiting.popleft()
            part.append(message)
            part_bytes += size
        self.bytes -= part_bytes
        return part
