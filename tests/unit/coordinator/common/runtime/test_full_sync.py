"""On macOS, only F_FULLFSYNC flushes the drive's cache."""

import errno
import os
import re
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordinator.common.runtime import files
from tools.dev.environment import ROOT
from worker_agent.cluster.storage.commit_log import CommitLog
from worker_agent.cluster.storage.database import connect_writer
from worker_agent.cluster.storage.store import create_store


@pytest.mark.parametrize(
    ("failure", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "error"])]
)
def test_a_commit_flushes_the_drive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: int, expected: list[str]
) -> None:
    """Only a file system without F_FULLFSYNC gets a plain sync, which would hide a real failure."""
    calls = []

    def control(descriptor: int, command: int) -> None:
        calls.append("full")
        if failure:
            raise OSError(failure, "failed")

    with closing(CommitLog(tmp_path / "commit.log")) as log, monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(files, "fcntl", SimpleNamespace(fcntl=control, F_FULLFSYNC=51), raising=False)
        patch.setattr(os, "fdatasync", lambda descriptor: calls.append("fsync"), raising=False)
        try:
            log.write(0, b"frame")
        except OSError:
            calls.append("error")
    assert calls == expected


def test_no_sync_bypasses_it(tmp_path: Path) -> None:
    """SQLite is told to do the same, and only the broker for Windows calls fsync itself."""
    create_store(tmp_path / "1.sqlite", 1, 0, 10).close()
    with closing(connect_writer(tmp_path / "1.sqlite")) as connection:
        assert connection.execute("PRAGMA fullfsync").fetchone() == (1,)
    sources = [path for package in ("coordinator", "worker_agent") for path in (ROOT / package).rglob("*.py")]
    callers = {path for path in sources if re.search(r"os\.f(data)?sync", path.read_text(encoding="utf-8"))}
    assert callers == {Path(files.__file__), ROOT / "coordinator/windows/broker/server.py"}
