"""The messages that wait for a session's stream. No I/O.

gRPC buffers what the leader has not read, and the leader reads only one message of a stream in each iteration of its
event loop. A heartbeat behind a few dozen launch reports would wait for seconds on a busy leader. Launch reports
therefore travel in batches, and a batch leaves only when the leader has read the one before. Other messages overtake
the reports that wait here, except for Goodbye, which must follow the last report.
"""

from __future__ import annotations

from collections import deque

from coordinator.api.v1 import session_pb2

BATCH_BYTES_MAX = 1 << 20
"""Size limit of a batch of launch reports. The report that reaches the limit is still included."""


class Outbox:
    """The send queue of a session stream. It batches launch reports, and lets other messages overtake them."""

    def __init__(self) -> None:
        self._ready: deque[session_pb2.OpenRequest] = deque()
        self._reports: deque[session_pb2.LaunchReport] = deque()
        self._is_batch_unread = False

    def put(self, request: session_pb2.OpenRequest) -> None:
        """Queue a message."""
        if request.HasField("launch_report"):
            self._reports.append(request.launch_report)
            return
        if request.HasField("goodbye"):
            while self._reports:
                self._ready.append(self._take_batch())
        self._ready.append(request)

    def on_batch_read(self) -> None:
        """Record that the leader has read the last batch."""
        self._is_batch_unread = False

    def take(self) -> session_pb2.OpenRequest | None:
        """Remove and return the next message, or None if none may be written now."""
        if self._ready:
            return self._ready.popleft()
        if not self._reports or self._is_batch_unread:
            return None
        self._is_batch_unread = True
        return self._take_batch()

    def _take_batch(self) -> session_pb2.OpenRequest:
        batch = session_pb2.OpenRequest()
        size_bytes = 0
        while self._reports and size_bytes < BATCH_BYTES_MAX:
            report = self._reports.popleft()
            batch.launch_reports.reports.append(report)
            size_bytes += report.ByteSize()
        return batch
