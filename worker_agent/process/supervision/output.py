"""Limit what a task's programs send through pipes. `communicate` keeps it all, in memory that users share."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from worker_agent.process.supervision.groups import close_held, held_descriptors

OUTPUT_BYTES_MAX = 64 << 20
_READ_BYTES = 64 << 10


class OutputLimit:
    """The limit of one program. Beyond it, the output ends and `fail` is called with the reason."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._size_bytes = 0

    def watch_pipe(self, descriptor: int) -> None:
        """Put a relay behind the read end of a pipe, so that the limit covers each way of reading. Raises OSError."""
        source, (replacement, sink) = os.dup(descriptor), os.pipe()
        held_descriptors.update((source, sink))
        os.dup2(replacement, descriptor, inheritable=False)
        os.close(replacement)
        threading.Thread(target=self._relay, args=(source, sink), name="program-output", daemon=True).start()

    def watch_protocol(self, create: Callable[[], Any]) -> Any:
        """Create an `asyncio.SubprocessProtocol` that has the limit."""
        protocol = create()
        receive = protocol.pipe_data_received
        protocol.pipe_data_received = lambda number, data: self._admits(data) and receive(number, data)
        return protocol

    def _relay(self, source: int, sink: int) -> None:
        with suppress(OSError):  # The reader has closed its end.
            while (data := os.read(source, _READ_BYTES)) and self._admits(data):
                while data:
                    data = data[os.write(sink, data) :]
        close_held(source, sink)

    def _admits(self, data: bytes) -> bool:
        self._size_bytes += len(data)
        if self._size_bytes > OUTPUT_BYTES_MAX:
            self._fail(f"a program wrote over {OUTPUT_BYTES_MAX} bytes to its pipes; give it a file instead")
        return self._size_bytes <= OUTPUT_BYTES_MAX
