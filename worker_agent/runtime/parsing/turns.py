"""Share a few threads between users, however much work each of them has waiting."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple


class _Job(NamedTuple):
    work: Callable[[], Any]
    future: Future[Any]


class UserTurns:
    """Each user has at most one job that runs or is in the shared queue. Any thread may submit."""

    def __init__(self, threads_max: int) -> None:
        self._threads = ThreadPoolExecutor(threads_max, "parser")
        self._lock = threading.Lock()
        self._jobs: dict[str, deque[_Job]] = {}
        """By user. Only the first of each has been given to the threads."""

    def submit[T](self, user: str, work: Callable[[], T]) -> Future[T]:
        """Queue a job. Cancelling its future drops it, unless it has started."""
        job = _Job(work, Future())
        with self._lock:
            jobs = self._jobs.setdefault(user, deque())
            jobs.append(job)
            if len(jobs) == 1:
                self._threads.submit(self._run, user, job)
        return job.future

    def _run(self, user: str, job: _Job) -> None:
        if job.future.set_running_or_notify_cancel():
            try:
                job.future.set_result(job.work())
            except Exception as error:
                job.future.set_exception(error)
        with self._lock:
            jobs = self._jobs[user]
            jobs.popleft()
            if jobs:
                self._threads.submit(self._run, user, jobs[0])
            else:
                del self._jobs[user]
