"""Job Objects, which replace process groups and resource limits.

A process starts suspended and joins its job before it runs, so no descendant can escape. Windows kills the members when
the last handle to the job closes, including when its owner crashes.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import psutil
import win32api
import win32con
import win32job

from coordinator.common.runtime.windows.errors import os_errors

KILLED_STATUS = 137
"""The status that a POSIX shell reports after SIGKILL."""
_TICKS_PER_S = 10_000_000


def start_options(program: str, environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the `subprocess` options for a process that will be passed to `Job.adopt`."""
    # Python would write to pipes in the ANSI code page, and fail on other characters.
    variables = {"PYTHONIOENCODING": "utf-8"} | {name.upper(): value for name, value in environment.items()}
    options = {"env": variables, "creationflags": win32con.CREATE_SUSPENDED | win32con.CREATE_NEW_PROCESS_GROUP}
    if program == sys.executable and sys.prefix != sys.base_prefix:
        # A virtual environment's python.exe only launches the interpreter. Bypass it, as multiprocessing does, so that
        # the process id is that of the process whose memory matters.
        options["executable"] = getattr(sys, "_base_executable", program)
        variables["__PYVENV_LAUNCHER__"] = program
    return options


class Job:
    """A set of processes that end together."""

    def __init__(self, name: str = "", *, includes_descendants: bool = True) -> None:
        """Create a job, or open the one with this name."""
        self._flags = win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | win32job.JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION
        if not includes_descendants:
            self._flags |= win32job.JOB_OBJECT_LIMIT_SILENT_BREAKAWAY_OK
        with os_errors():
            self._handle = win32job.CreateJobObject(None, name and f"fleet-coordinator-{name}")
        self.set_limits()

    def set_limits(self, *, memory_bytes: int = 0, cpu_s: float = 0, cpus: Sequence[int] = ()) -> None:
        """Replace the limits on each member's committed memory, user-mode CPU time and affinity. 0 means no limit."""
        with os_errors():
            limits = win32job.QueryInformationJobObject(self._handle, win32job.JobObjectExtendedLimitInformation)
            limits["ProcessMemoryLimit"] = memory_bytes
            limits["BasicLimitInformation"].update(
                PerProcessUserTimeLimit=math.ceil(cpu_s * _TICKS_PER_S),
                Affinity=sum(1 << cpu for cpu in cpus),
                LimitFlags=self._flags
                | (win32job.JOB_OBJECT_LIMIT_PROCESS_MEMORY if memory_bytes else 0)
                | (win32job.JOB_OBJECT_LIMIT_PROCESS_TIME if cpu_s else 0)
                | (win32job.JOB_OBJECT_LIMIT_AFFINITY if cpus else 0),
            )
            win32job.SetInformationJobObject(self._handle, win32job.JobObjectExtendedLimitInformation, limits)

    def adopt(self, process_id: int) -> None:
        """Add a suspended process and resume it. Kill it if it cannot be added."""
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(process_id)
            try:
                with os_errors():
                    access = win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE
                    win32job.AssignProcessToJobObject(self._handle, win32api.OpenProcess(access, False, process_id))
            except OSError:
                process.kill()
                raise
            process.resume()

    def kill(self) -> int:
        """Kill all members without waiting, and return their number."""
        with os_errors():
            usage = win32job.QueryInformationJobObject(self._handle, win32job.JobObjectBasicAccountingInformation)
            win32job.TerminateJobObject(self._handle, KILLED_STATUS)
        return int(usage["ActiveProcesses"])


def signed_status(status: int) -> int:
    """Convert an exit status to a signed 32-bit integer. Crashes have statuses such as 0xC0000005."""
    return status - (1 << 32) if status >= 1 << 31 else status
