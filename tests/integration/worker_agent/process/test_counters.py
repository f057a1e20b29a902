"""What programs use between two samples."""

import os
import socket
import subprocess
import sys
import time
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.support.waiting import wait_until

if sys.platform != "linux":
    pytest.skip("needs /proc", allow_module_level=True)

from worker_agent.process.supervision import counters, usage
from worker_agent.sdk.throttling.programs import _Watched


@pytest.mark.parametrize(
    "samples",
    [
        [{10: 0, 11: 50}, {10: 50, 12: 50}],
        [{10: 0, 11: 50}, {10: 0}, {10: 50, 12: 50}],
        [{10: 0, 11: 50}, {10: 0, 12: 50}],
    ],
    ids=["reaped", "reaped during a sample", "SIGCHLD ignored"],
)
def test_each_child_counts_once(monkeypatch: pytest.MonkeyPatch, samples: list[dict[int, int]]) -> None:
    """Process 10 has two children in turn, which use 50 bytes each."""
    readings = [counters._Process(0, n, 1 if key == 10 else 10, False) for each in samples for key, n in each.items()]
    monkeypatch.setattr(counters, "_read_process", Mock(side_effect=readings))
    with closing(counters.Counters()) as counted:
        assert sum(counted.take(list(each))[1] for each in samples) == 100


def test_a_connection_counts_to_its_end() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, closing(counters.Counters()) as counted:
        script = f"import socket; socket.create_connection({server.getsockname()}).makefile('rb').read()"
        with subprocess.Popen([sys.executable, "-c", script]) as program, server.accept()[0] as connection:
            sizes = [counted.take([program.pid])[2]]
            connection.sendall(bytes(100_000))

        def total() -> int:
            sizes.append(counted.take([])[2])
            return sum(sizes)

        wait_until(lambda: 100_000 <= total() < 100_010, "the closed connection is counted")


def test_open_files_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "DESCRIPTORS_MAX", 2)
    assert "open files" in usage.find_excess([os.getpid()], 1 << 40)


def test_one_empty_listing_does_not_end_the_watch() -> None:
    watched, now_s = _Watched(files := Mock(workspace=None, problem="")), time.monotonic()
    watched.began_at_s -= 100
    watched.check([1 << 30], 1 << 50)
    watched.check([], 1 << 50)
    assert not watched.have_ended(now_s)
    assert watched.have_ended(now_s + 1000)
    files.workspace = Mock()
    assert not watched.have_ended(now_s + 1000)
