"""Named events that stand in for signals. Only the daemon's own account and administrators can set them."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress

import psutil
import win32api
import win32event
import winerror

from coordinator.common.runtime.windows import acl
from coordinator.common.runtime.windows.errors import os_errors

LAUNCHERS_MAX = 2
"""`coordinator.exe` starts the virtual environment's `python.exe`, which starts the real interpreter."""

_log = logging.getLogger(__name__)


def _name(process_id: int, number: int) -> str:
    return rf"Global\fleet-coordinator-{process_id}-signal-{number:d}"


def listen(number: int, on_signal: Callable[[], None]) -> None:
    """Call `on_signal` in a background thread after each `send` to this process."""
    name = _name(os.getpid(), number)
    with os_errors(name):
        event = win32event.CreateEvent(acl.private_attributes(), False, False, name)
        if win32api.GetLastError() == winerror.ERROR_ALREADY_EXISTS:
            _log.warning("ignoring signal %d: another process has created the event %s", number, name)
            return

    def wait() -> None:
        while win32event.WaitForSingleObject(event, win32event.INFINITE) == win32event.WAIT_OBJECT_0:
            on_signal()

    threading.Thread(target=wait, name=f"signal {number:d}", daemon=True).start()


def send(process_id: int, number: int) -> None:
    """Signal a process, or the interpreter that it launched. SIGTERM kills the process if neither listens."""
    with suppress(psutil.NoSuchProcess):
        root = psutil.Process(process_id)
        generation = [root]
        for _ in range(LAUNCHERS_MAX + 1):
            for process in generation:
                with os_errors(f"process {process.pid}", ignore=(winerror.ERROR_FILE_NOT_FOUND,)):
                    name = _name(process.pid, number)
                    win32event.SetEvent(win32event.OpenEvent(win32event.EVENT_MODIFY_STATE, False, name))
                    return
            generation = [child for process in generation for child in process.children()]
        if number == signal.SIGTERM:
            try:
                root.kill()
            except psutil.AccessDenied:
                raise PermissionError(f"not permitted to stop process {process_id}") from None
