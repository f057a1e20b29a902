"""The service host, with small scripts as daemons."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import win32service

from coordinator.common.runtime.files import read_if_exists
from coordinator.windows import host, manager
from coordinator.windows.model import LOG_NAME, Service
from tests.support.waiting import WAIT_S, wait_until
from tests.windows.support import clusterctl, needs_real_windows, wait_gone

pytestmark = pytest.mark.windows

ID = "host-test"
STUBBORN = """
import asyncio, os
from coordinator.common.runtime import signals
async def main():
    for number in (1, 15):
        signals.add_handler(number, lambda number: print("signal", number, flush=True))
    print(os.environ["GREETING"], os.getpid(), os.getppid(), flush=True)
    await asyncio.Future()
asyncio.run(main())
"""


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Path]:
    place = str(tmp_path)
    manager.install(Service(ID, "worker", "LocalSystem", ["-c", STUBBORN], place, place, {"GREETING": "started"}, 2))
    manager.start(ID)
    yield tmp_path / LOG_NAME
    manager.uninstall(ID)
    # Windows only marks it for deletion, and the next test needs its name.
    wait_until(lambda: ID not in manager.states(), "the service is deleted")


def wait_started(log: Path, count: int = 1) -> list[int]:
    """Return the process ids of the daemon and its host."""
    wait_until(lambda: (read_if_exists(log) or b"").count(b"started") == count, "the daemon starts")
    return list(map(int, log.read_text().split()[-2:]))


def test_controls_become_signals(log: Path) -> None:
    """A daemon that ignores the stop is killed after its timeout. Repeating a command is harmless."""
    daemon, _ = wait_started(log)
    manager.start(ID)
    clusterctl("windows", "reload", ID)
    for _ in range(2):
        clusterctl("windows", "stop", ID)
    wait_gone(daemon)
    expected = {"signal 1", "signal 15", "killing the process: it did not stop within 2 s"}
    assert set(log.read_text().splitlines()[1:]) == expected


@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=needs_real_windows)], ids=["daemon", "host"])
def test_a_crash_ends_both_processes(log: Path, victim: int) -> None:
    """The service can then start again."""
    processes = wait_started(log)
    psutil.Process(processes[victim]).kill()
    for process_id in processes:
        wait_gone(process_id)
    manager.wait_while(ID, ("running",), WAIT_S)
    clusterctl("windows", "start", ID)
    wait_started(log, 2)


@needs_real_windows
def test_windows_restarts_a_crashed_service(log: Path) -> None:
    """The recovery actions are stored and applied."""
    with manager.open_service(ID) as handle:
        recovery = win32service.QueryServiceConfig2(handle, win32service.SERVICE_CONFIG_FAILURE_ACTIONS)
    assert (recovery["ResetPeriod"], recovery["Actions"]) == (86_400, ((1, 5_000), (1, 10_000), (1, 30_000)))
    psutil.Process(wait_started(log)[0]).kill()
    wait_started(log, 2)


def test_an_open_viewer_postpones_log_rotation(tmp_path: Path) -> None:
    """No output is lost."""
    (path := tmp_path / LOG_NAME).write_bytes(bytes(host.LOG_BYTES_MAX))
    with path.open("rb"):
        host.append_log(path, b"a")
    host.append_log(path, b"b")
    assert (Path(f"{path}.1").read_bytes()[-1:], path.read_bytes()) == (b"a", b"b")
