"""Find and kill the processes of runs.

Every process of a run inherits the run id in RUN_ID_VARIABLE. The id still identifies it after its parent exits or the
agent restarts. Unlike a pid, it is never reused.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence

import psutil

from coordinator.common.runtime.processes import is_alive
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.watchdog_main import RUN_ID_VARIABLE

KILL_S_MAX = 10.0
"""How long `kill_runs` keeps trying. This bounds the delay at agent startup."""
_POLL_S = 0.05
"""Polling interval while waiting for descendants to exit."""
SWEEP_S = 5.0
"""How long a process that left the run's process group can outlive the run."""

_log = logging.getLogger(__name__)


class RunFinder:
    """Finds a run's processes by run id, and by descent from its main process while that is alive.

    A scan reads every process on the machine, so requests that arrive during one share the next. When a lease expires,
    all runs ask at once.
    """

    def __init__(self) -> None:
        self._requests: list[tuple[str, int | None, asyncio.Future[list[psutil.Process]]]] = []
        self._task: asyncio.Task[None] | None = None

    async def members(self, run_id: str, root_pid: int | None) -> list[psutil.Process]:
        """Return the live processes of a run."""
        future: asyncio.Future[list[psutil.Process]] = asyncio.get_running_loop().create_future()
        self._requests.append((run_id, root_pid, future))
        if self._task is None:
            self._task = asyncio.create_task(self._work(), name="scan run processes")
        return await future

    async def _work(self) -> None:
        while self._requests:
            requests, self._requests = self._requests, []
            error: Exception | None = None
            found: list[list[psutil.Process]] = []
            try:
                found = await in_thread(_scan, [(run_id, root_pid) for run_id, root_pid, _ in requests])
            except Exception as caught:
                error = caught
            for number, (_, _, future) in enumerate(requests):
                if future.done():
                    continue
                if error is None:
                    future.set_result(found[number])
                else:
                    future.set_exception(error)
        self._task = None


class OrphanSweeper:
    """Kills processes that finished runs left outside their process group (`setsid`).

    A scan takes about 10 ms of CPU time, so one scan every SWEEP_S covers all runs. Use it only on the event loop.
    """

    def __init__(self, on_swept: Callable[[str], None]) -> None:
        """Create a sweeper that calls `on_swept(run_id)` after cleaning up each run."""
        self._on_swept = on_swept
        self._run_ids: set[str] = set()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, run_id: str) -> None:
        """Schedule a finished run for the next sweep."""
        self._run_ids.add(run_id)
        if self._task is None:
            self._task = asyncio.create_task(self._work(), name="sweep orphans")

    def sweep_now(self) -> None:
        """Start the pending sweep immediately."""
        if self._task is not None:
            self._wake.set()

    async def stop(self) -> None:
        """Sweep all pending runs and wait for completion."""
        while self._task is not None:
            self._wake.set()
            await self._task

    async def _work(self) -> None:
        while self._run_ids:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SWEEP_S):
                    await self._wake.wait()
            self._wake.clear()
            run_ids, self._run_ids = self._run_ids, set()
            try:
                if killed := await in_thread(kill_runs, run_ids):
                    _log.info("killed %d orphaned processes of finished runs", killed)
            except Exception:
                _log.exception("failed to scan for orphaned processes")
            for run_id in run_ids:
                self._on_swept(run_id)
        self._task = None


def _scan(requests: Sequence[tuple[str, int | None]]) -> list[list[psutil.Process]]:
    """Return the live processes for each (run id, root pid), in the same order."""
    by_run: dict[str, list[psutil.Process]] = {run_id: [] for run_id, _ in requests}
    children: dict[int, list[psutil.Process]] = {}
    by_pid: dict[int, psutil.Process] = {}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            by_pid[process.pid] = process
            children.setdefault(process.ppid(), []).append(process)
            run_id = process.environ().get(RUN_ID_VARIABLE, "")
            if run_id in by_run:
                by_run[run_id].append(process)
    found = []
    for run_id, root_pid in requests:
        members = {process.pid: process for process in by_run[run_id]}
        stack = [by_pid[root_pid]] if root_pid is not None and root_pid in by_pid else []
        while stack:
            process = stack.pop()
            members[process.pid] = process
            stack += children.get(process.pid, [])
        found.append([process for process in members.values() if is_alive(process)])
    return found


async def wait_for_exit(process: psutil.Process) -> None:
    """Wait until the process exits."""
    while True:
        if not is_alive(process):
            return
        await asyncio.sleep(_POLL_S)


def find_runs(run_ids: set[str]) -> list[psutil.Process]:
    """Return the live processes with these run ids. Blocks while it reads every process's environment."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.environ().get(RUN_ID_VARIABLE, "") in run_ids and is_alive(process):
                found.append(process)
    return found


def kill_runs(run_ids: set[str]) -> int:
    """Kill all processes of these runs and return their number. Blocks.

    Gives up after KILL_S_MAX, because a process can respawn faster than it is killed, or be stuck in the kernel on a
    hung mount.
    """
    killed: set[int] = set()
    deadline_s = time.monotonic() + KILL_S_MAX
    while members := find_runs(run_ids):
        killed.update(member.pid for member in members)
        signal_all(members, "kill")
        _block_until_exit(members, 2.0)
        if time.monotonic() >= deadline_s:
            left = ", ".join(str(member.pid) for member in members if is_alive(member))
            _log.error("orphaned processes cannot be killed: %s", left or "they keep respawning")
            break
    return len(killed)


def _block_until_exit(processes: list[psutil.Process], timeout_s: float) -> None:
    """Block until all processes exit or the timeout passes."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s and any(is_alive(process) for process in processes):
        time.sleep(0.02)


def signal_all(processes: Iterable[psutil.Process], action: str) -> None:
    """Call `action` ("terminate" or "kill") on each process that still exists."""
    for process in processes:
        with contextlib.suppress(psutil.Error):
            getattr(process, action)()
