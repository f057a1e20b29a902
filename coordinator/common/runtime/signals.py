"""Send signals to daemons and receive them, on every platform.

Windows has no signals between processes, and `terminate()` kills at once, which would skip a daemon's handoff. A named
event per process and signal takes their place there.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

SIGHUP = 1
"""The `signal` module does not define it on Windows."""


def add_handler(number: int, handler: Callable[[int], object]) -> None:
    """Call `handler(number)` on the running event loop whenever this process receives the signal."""
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        from coordinator.common.runtime.windows import events

        def schedule(*_: object) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(handler, number)

        if number != SIGHUP:  # The console sends Ctrl-C and Ctrl-Break.
            signal.signal(signal.SIGBREAK if number == signal.SIGTERM else number, schedule)
        events.listen(number, schedule)
    else:
        loop.add_signal_handler(number, handler, number)


def send(process_id: int, number: int = signal.SIGTERM) -> None:
    """Signal a process if it still exists. SIGTERM kills one that has no handler. Raises PermissionError."""
    if sys.platform == "win32":
        from coordinator.common.runtime.windows import events

        events.send(process_id, number)
    else:
        with suppress(ProcessLookupError):
            os.kill(process_id, number)
