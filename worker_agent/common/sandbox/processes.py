"""Measure and stop the processes of a sandbox without a cgroup. Everything here blocks.

The result is approximate: a process can exceed a limit between two samples, memory that no process has mapped is not
seen, and a process can arrange to be continued after SIGSTOP.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

TASKS_MAX = 1024
"""Maximum number of processes and threads: per user or resident with cgroups, and otherwise per sandbox."""
_ALL_PROGRAMS = -1
_CPU_FIELDS = slice(11, 15)
"""utime, stime, cutime and cstime in /proc/PID/stat, counted from the field after the program's name."""


class Processes:
    """The processes of one sandbox, as its own /proc lists them."""

    def __init__(self, launcher_id: int, send_signal: Callable[[int, int], None]) -> None:
        """Open the launcher's I/O counters. Call before the launcher disables tracing, which blocks access to them.

        `send_signal` takes a process id inside the sandbox, or -1 for all programs, and a signal number.
        """
        self._root = f"/proc/{launcher_id}/root"
        self._send_signal = send_signal
        self._launcher_io = os.open(f"/proc/{launcher_id}/io", os.O_RDONLY)
        """File descriptor of the launcher's /proc/PID/io, whose counters include the programs that have exited."""
        self._kills = 0

    def directories(self) -> list[str]:
        """Return the directory of each process in /proc, without the launcher."""
        with suppress(OSError):  # The sandbox has ended.
            return [f"{self._root}/proc/{name}" for name in os.listdir(f"{self._root}/proc") if _is_program(name)]
        return []

    def cpu_s(self) -> float:
        """Return the CPU time so far."""
        launcher = f"{self._root}/proc/1"  # It has the time of the programs that have ended.
        ticks = 0
        for text in _read_all([*self.directories(), launcher], "stat").values():
            _, _, after_name = text.rpartition(b")")  # The name may contain spaces and brackets.
            ticks += sum(map(int, after_name.split()[_CPU_FIELDS]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def disk_bytes(self) -> int:
        """Return what was read from and written to disks so far."""
        texts = list(_read_all(self.directories(), "io").values())
        with suppress(OSError):
            texts.append(os.pread(self._launcher_io, 4096, 0))
        return sum(_total(rb"read_bytes|write_bytes", text) for text in texts)

    def memory_bytes(self) -> int:
        """Return the memory in use, without the files that the kernel could drop."""
        statuses = _read_all(self.directories(), "status")
        return sum(map(_resident_bytes, statuses.values()))

    def enforce(self, memory_bytes_max: int) -> int:
        """Enforce the thread and memory limits, and return the number of kills so far.

        Above TASKS_MAX, all programs are killed. Above `memory_bytes_max`, the largest process is.
        """
        statuses = self._live_statuses()
        threads = sum(_total(rb"Threads", status) for status in statuses.values())
        sizes = {directory: _resident_bytes(status) for directory, status in statuses.items()}
        if threads > TASKS_MAX:
            self._kill(_ALL_PROGRAMS)  # RLIMIT_NPROC does not apply to root.
        elif sum(sizes.values()) > memory_bytes_max:
            # That sum is cheap, but counts a page again for each fork that shares it.
            for directory, rollup in _read_all(self.directories(), "smaps_rollup").items():
                if rollup:
                    sizes[directory] = 1024 * _total(rb"Pss_Anon|Pss_Shmem|SwapPss", rollup)
            if sum(sizes.values()) > memory_bytes_max:
                largest = max(sizes, key=lambda directory: sizes[directory])
                self._kill(_number(Path(largest)))
        return self._kills

    def freeze(self, is_frozen: bool) -> None:
        """Stop or continue all programs."""
        self._send_signal(_ALL_PROGRAMS, signal.SIGSTOP if is_frozen else signal.SIGCONT)

    def close(self) -> None:
        """Close the launcher's /proc file. Call after the processes have exited."""
        os.close(self._launcher_io)

    def _kill(self, process_id: int) -> None:
        self._kills += 1
        self._send_signal(process_id, signal.SIGKILL)

    def _live_statuses(self) -> dict[str, bytes]:
        """Return each process's status. If its first thread has exited, only another thread's shows its memory."""
        statuses = _read_all(self.directories(), "status")
        for directory, status in list(statuses.items()):
            if b"\nRssAnon:" not in status:
                with suppress(OSError, ValueError):  # By now, all of its threads may have exited.
                    newest_thread = max(Path(directory, "task").iterdir(), key=_number)
                    statuses[directory] = (newest_thread / "status").read_bytes()
        return statuses


def _read_all(directories: list[str], name: str) -> dict[str, bytes]:
    """Return one file of each process that still exists, by its directory."""
    contents = {}
    for directory in directories:
        with suppress(OSError), open(f"{directory}/{name}", "rb", buffering=0) as file:
            contents[directory] = file.read()
    return contents


def _resident_bytes(status: bytes) -> int:
    return 1024 * _total(rb"RssAnon|RssShmem|VmSwap", status)


def _is_program(name: str) -> bool:
    return name.isdigit() and name != "1"


def _number(path: Path) -> int:
    return int(path.name)


def _total(names: bytes, text: bytes) -> int:
    """Add up the lines of the form "NAME: NUMBER" whose name matches a pattern."""
    return sum(map(int, re.findall(rb"(?m)^(?:%b):\s*(\d+)" % names, text)))
