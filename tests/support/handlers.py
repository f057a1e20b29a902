"""Find a worker's handler processes. Each is a child of the worker, or of one of its fork servers."""

from __future__ import annotations

from contextlib import suppress
from functools import cache

import psutil

from worker_agent.common.protocol.forking import HANDLER_MODULE, SERVER_MODULE


def handlers_of(worker_pid: int | None) -> list[psutil.Process]:
    """Return a worker's running handler processes."""
    return _running(HANDLER_MODULE, worker_pid)


def fork_servers_of(worker_pid: int | None) -> list[psutil.Process]:
    """Return a worker's running fork servers."""
    return _running(SERVER_MODULE, worker_pid)


def worker_of(handler: psutil.Process) -> psutil.Process:
    """Return the worker of a handler process."""
    return next(each for each in handler.parents() if SERVER_MODULE not in each.cmdline())


@cache
def own_worker() -> psutil.Process:
    """Return the worker that runs the calling app."""
    return worker_of(psutil.Process())


def _running(module: str, worker_pid: int | None) -> list[psutil.Process]:
    found = []
    for process in psutil.Process(worker_pid).children(recursive=True):
        with suppress(psutil.Error):
            if module in process.cmdline():
                found.append(process)
    return found
