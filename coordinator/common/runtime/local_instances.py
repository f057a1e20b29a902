"""Find and stop the instances that a master has started on its own machine. The functions here block."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import psutil

from coordinator.common.runtime import signals
from coordinator.common.runtime.processes import is_alive

DIRECTORY = "_instances"
"""The subdirectory of the data directory for instances. It is not a valid id, so no daemon's directory has it."""
ARGUMENTS = ["-m", "worker_agent.main", "--dir"]
KILL_TIMEOUT_S = 5.0


def find_processes(parent: Path) -> dict[Path, psutil.Process]:
    """Return the running instances at or below a directory, by their own directory."""
    found, parent = {}, parent.resolve()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            arguments = process.cmdline()
            if arguments[-4:-1] == ARGUMENTS and Path(arguments[-1]).is_relative_to(parent):
                found[process.pid] = Path(arguments[-1]), process, process.ppid()
    # Between fork and exec, a worker's child has the same command line.
    return {directory: process for directory, process, parent_id in found.values() if parent_id not in found}


def running_instances(data_directory: Path) -> list[psutil.Process]:
    """Return the processes of a cluster's local instances."""
    parent = data_directory / DIRECTORY
    return list(find_processes(parent).values()) if parent.exists() else []


def stop_instances(data_directory: Path, timeout_s: float) -> None:
    """Stop all local instances of a cluster, and kill those that take longer than `timeout_s`."""
    terminate(running_instances(data_directory), timeout_s)


def _request_stop(process: psutil.Process) -> None:
    if is_alive(process):  # Also detects a reused process id.
        signals.send(process.pid)


def terminate(processes: Collection[psutil.Process], timeout_s: float) -> None:
    """Ask processes to stop, and kill those that take longer than `timeout_s`."""
    for send, wait_s in ((_request_stop, timeout_s), (psutil.Process.kill, KILL_TIMEOUT_S)):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                send(process)
        deadline_s = time.monotonic() + wait_s
        while any(map(is_alive, processes)) and time.monotonic() < deadline_s:
            time.sleep(0.05)
