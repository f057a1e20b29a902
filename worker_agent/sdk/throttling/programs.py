"""Charge the programs of each attempt to its user, stop them while the user is over a rate, and limit their memory.

The tracer counts and stops them (process/tracing/). One thread collects its counts and samples their memory, for as
long as there are any. They are known by their marks, which only confined programs have. Linux only.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from contextlib import suppress
from functools import partial

from worker_agent.process.restrictions import seccomp
from worker_agent.process.supervision.marks import find_marked, mark_of
from worker_agent.process.supervision.usage import find_excess
from worker_agent.process.tracing.client import TracerClient
from worker_agent.sdk.temporary import PrivateFiles, current_files, private_paths
from worker_agent.sdk.throttling.payers import MB, Account, current_payer

INTERVAL_S_MIN, INTERVAL_S_MAX = 0.01, 0.1
INTERVAL_SHARE = 0.2
"""The interval is this share of the time since a program began or continued, so that a fast one is stopped early."""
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
        self.is_stopped = False
        self._owed: set[str] = set()
        """The resources that they have used while the user was over the rate."""

    def have_ended(self, now_s: float) -> bool:
        """One empty listing does not show that: it misses a program that forks and exits meanwhile."""
        return not self.files.workspace and now_s - max(self.began_at_s, self._seen_at_s) > UNSEEN_S_MAX

    def check_limits(self, processes: list[int], memory_bytes_max: int) -> None:
        if processes:
            self._seen_at_s = time.monotonic()
        if excess := find_excess(processes, memory_bytes_max):
            self.files.fail(excess)
        for process_id in processes if excess or self.files.problem else ():
            with suppress(OSError):
                os.kill(process_id, signal.SIGKILL)

    def charge(self, cpu_s: float, disk_bytes: int, network_bytes: int, problem: str, is_running: bool) -> None:
        """Take the tracer's report, and set `is_stopped`."""
        account, self._seen_at_s = self.account, time.monotonic()
        assert account
        if problem:
            self.files.fail(problem)
        amounts = {"program_cpu_s": cpu_s, "disk_mb": disk_bytes / MB, "network_mb": network_bytes / MB}
        self._owed.update(used := [resource for resource, amount in amounts.items() if amount])
        for resource in used:
            account.charge(resource, amounts[resource])
        self._owed = {each for each in self._owed if is_running and any(account.pauses_s(each, INTERVAL_S_MAX))}
        was_stopped, self.is_stopped = self.is_stopped, bool(self._owed) and not account.accounts.is_loop_stalled()
        if was_stopped and not self.is_stopped:
            self.began_at_s = time.monotonic()


class ProgramWatcher:
    """Watches the programs of all tasks in this process."""

    def __init__(self, temporary: str) -> None:
        """Take this process's temporary directory."""
        self._temporary = temporary
        self._process_id = os.getpid()
        self._watched: dict[str, _Watched] = {}
        self._tracer = TracerClient()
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
            if (payer := current_payer()) and payer.account.user:
                watched.account = payer.account
            self._wake.set()
            if watched.account and seccomp.is_supported():
                has_died = partial(self._tracer.has_died, self._tracer.start())
                files.has_tracer_died = files.has_tracer_died or has_died
        return paths

    def tracer_of(self, directory: str) -> int | None:
        """Return the tracer's sender, if a user pays for the attempt with this directory. Raises OSError."""
        if not (watched := self._watched.get(directory)) or not watched.account or not seccomp.is_supported():
            return None
        if not self._tracer.sender:  # Python ignores the errors of a hook that runs before a fork.
            raise OSError("the tracer could not be started")
        return self._tracer.sender

    def _charge(self) -> None:
        reports, stopped = self._tracer.take(), []
        for directory, watched in list(self._watched.items()):
            if watched.account and (report := reports.get(mark := mark_of(directory))):
                watched.charge(*report)
                stopped += [mark] * watched.is_stopped
        self._tracer.pause(stopped)

    def _run(self, memory_bytes_max: int) -> None:
        while True:
            self._wake.clear()
            cpu_s, now_s, ages_s = time.thread_time(), time.monotonic(), []
            try:
                self._charge()
                for directory, processes in find_marked(list(self._watched)).items():
                    (watched := self._watched[directory]).check_limits(processes, memory_bytes_max)
                    with self._lock:
                        ages_s.append(now_s - watched.began_at_s)
                        if watched.have_ended(now_s):
                            del self._watched[directory]
            except Exception as error:  # As without descriptors. Only this thread continues stopped programs.
                _log.warning("cannot measure the programs of tasks: %s", error)
                time.sleep(1)
            time.sleep(pause_s := min(1, max(INTERVAL_S_MIN, (time.thread_time() - cpu_s) / CPU_SHARE)))
            interval_s = min(INTERVAL_SHARE * min(ages_s, default=0), INTERVAL_S_MAX)
            self._wake.wait(interval_s - pause_s if self._watched else None)
