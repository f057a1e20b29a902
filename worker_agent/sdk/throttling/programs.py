"""Charge the programs of each attempt to its user, stop them while the user is over a rate, and limit their memory.

An ordinary account cannot rely on having a cgroup, so one thread samples them, for as long as there are any. They are
found by their marks, which only confined programs have. Linux only.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Iterable
from contextlib import suppress

from worker_agent.process.supervision.counters import Counters
from worker_agent.process.supervision.marks import find_marked
from worker_agent.process.supervision.usage import find_excess
from worker_agent.sdk.temporary import PrivateFiles, current_files, private_paths
from worker_agent.sdk.throttling.payers import MB, Account, current_payer

INTERVAL_S_MIN, INTERVAL_S_MAX = 0.01, 0.1
INTERVAL_SHARE = 0.2
"""What a program uses after its last sample is lost. So the interval is this share of the time since it began."""
CPU_SHARE = 0.05
"""Sampling takes at most this share of a core."""
UNSEEN_S_MAX = 5.0

_log = logging.getLogger(__name__)


class _Watched:
    """The programs of one attempt. They may outlive it."""

    def __init__(self, files: PrivateFiles) -> None:
        self.files = files
        self.account: Account | None = None
        self.began_at_s = time.monotonic()
        """When one was last started or continued."""
        self._seen_at_s = 0.0
        self.counters = Counters()
        self._is_stopped = False
        self._owed: set[str] = set()
        """The resources that they have used while the user was over the rate."""

    def have_ended(self, now_s: float) -> bool:
        """One empty listing does not show that: it misses a program that forks and exits meanwhile."""
        return not self.files.workspace and now_s - max(self.began_at_s, self._seen_at_s) > UNSEEN_S_MAX

    def check(self, processes: list[int], memory_bytes_max: int) -> None:
        if processes:
            self._seen_at_s = time.monotonic()
        if excess := find_excess(processes, memory_bytes_max):
            self.files.fail(excess)
        if excess or self.files.problem:
            _signal(processes, signal.SIGKILL)
            return
        if not (account := self.account):
            return
        cpu_s, disk_bytes, network_bytes = self.counters.take(processes)
        amounts = {"program_cpu_s": cpu_s, "disk_mb": disk_bytes / MB, "network_mb": network_bytes / MB}
        self._owed.update(used := [resource for resource, amount in amounts.items() if amount])
        for resource in used:
            account.charge(resource, amounts[resource])
        self._owed = {each for each in self._owed if processes and any(account.pauses_s(each, INTERVAL_S_MAX))}
        if self._owed and not account.accounts.is_loop_stalled():
            self._is_stopped = True
            _signal(self.counters.started, signal.SIGSTOP)
        elif self._is_stopped:
            self._is_stopped, self.began_at_s = False, time.monotonic()
            _signal(reversed(processes), signal.SIGCONT)  # Children first, so that no shell sees a stopped job.


class ProgramWatcher:
    """Watches the programs of all tasks in this process."""

    def __init__(self, temporary: str) -> None:
        """Take this process's temporary directory."""
        self._temporary = temporary
        self._process_id = os.getpid()
        self._watched: dict[str, _Watched] = {}
        self._lock = threading.Lock()
        self._wake = threading.Event()

    def start(self, memory_bytes_max: int) -> None:
        """Start the thread. The limit is for each attempt's programs together."""
        threading.Thread(target=self._run, args=(memory_bytes_max,), name="program-watcher", daemon=True).start()

    def expect_program(self) -> list[str]:
        """Note that the calling task is starting a program, and return its `private_paths`."""
        paths, files = private_paths(self._temporary), current_files.get()
        if paths and files and os.getpid() == self._process_id:
            with self._lock:
                watched = self._watched.setdefault(paths[0], _Watched(files))
                watched.began_at_s = time.monotonic()
            if payer := current_payer():
                watched.account = payer.account
            self._wake.set()
        return paths

    def _run(self, memory_bytes_max: int) -> None:
        while True:
            self._wake.clear()
            cpu_s, now_s, ages_s = time.thread_time(), time.monotonic(), []
            try:
                for directory, processes in find_marked(list(self._watched)).items():
                    (watched := self._watched[directory]).check(processes, memory_bytes_max)
                    with self._lock:
                        ages_s.append(now_s - watched.began_at_s)
                        if watched.have_ended(now_s):
                            self._watched.pop(directory).counters.close()
            except Exception as error:  # As without descriptors. Only this thread continues stopped programs.
                _log.warning("cannot measure the programs of tasks: %s", error)
                time.sleep(1)
            time.sleep(pause_s := min(1, max(INTERVAL_S_MIN, (time.thread_time() - cpu_s) / CPU_SHARE)))
            interval_s = min(INTERVAL_SHARE * min(ages_s, default=0), INTERVAL_S_MAX)
            self._wake.wait(interval_s - pause_s if self._watched else None)


def _signal(processes: Iterable[int], number: int) -> None:
    for process_id in processes:
        with suppress(OSError):
            os.kill(process_id, number)
