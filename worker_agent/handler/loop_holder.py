"""Tell the executor which attempt is blocking the event loop, when it asks with SIGWINCH.

A blocked loop reads no command, but Python runs a signal handler in the context of the code that it interrupts. The
answer goes through the log pipe. There is none on Windows, or while C code keeps Python from handling signals, so the
executor must also cope without one.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from weakref import WeakSet

from worker_agent.runtime.app_code import FRAMEWORK_PATHS
from worker_agent.runtime.logs import AttemptLog, current_logs, warn_in_task_log


def answer_with_loop_holder(report: Callable[[tuple[AttemptLog, ...]], None]) -> None:
    """Install a SIGWINCH handler that identifies the attempts whose code is blocking the event loop.

    It passes their logs to `report`, and writes a warning with the stack trace to each log once.
    """
    warned: WeakSet[AttemptLog] = WeakSet()

    def answer(_signal: int, frame: FrameType | None) -> None:
        logs = current_logs.get()
        with contextlib.suppress(Exception):  # It would be raised in the app's code.
            report(logs)
            if not warned.issuperset(logs):
                warned.update(logs)
                stack = _format_stack(frame)
                warn_in_task_log(f"the event loop is blocked here; use a plain function for blocking code\n{stack}")

    if sys.platform != "win32":
        signal.signal(signal.SIGWINCH, answer)


def _format_stack(frame: FrameType | None) -> str:
    hidden = (*FRAMEWORK_PATHS, "<frozen ")
    shown = [each for each in traceback.extract_stack(frame) if not each.filename.startswith(hidden)]
    return "".join(traceback.format_list(shown)).rstrip()
