"""An outgoing message queue in which control messages overtake bulk traffic."""

from __future__ import annotations

from collections import deque


class SendQueue[Message]:
    """Two FIFO queues. The bulk queue is served only while the control queue is empty."""

    def __init__(self) -> None:
        self.control: deque[Message] = deque()
        self.bulk: deque[Message] = deque()

    def __len__(self) -> int:
        return len(self.control) + len(self.bulk)

    def put(self, message: Message, *, is_bulk: bool) -> None:
        """Append a message to its queue."""
        (self.bulk if is_bulk else self.control).append(message)

    def pop(self) -> Message:
        """Remove and return the next message to send. Raises IndexError if there is none."""
        return (self.control or self.bulk).popleft()

    def clear(self) -> None:
        """Drop all messages."""
        self.control.clear()
        self.bulk.clear()
