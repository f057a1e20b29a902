"""A data directory or a backup of an unknown format is refused with one error, and no file changes."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.runtime.data_format import FORMAT
from coordinator.local.daemons import program
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S

APP = "worker_agent.examples.agent:app"
LATER_FORMAT = FORMAT + 1
DIRECTORY_ERROR = f"has format {LATER_FORMAT}, but this release reads format {FORMAT}"
LATER_FULL_BACKUP = b"FCBACK\0\2" + bytes(100)
LATER_MASTERS_BACKUP = b"FCMAST\0\2" + bytes(100)
FULL_BACKUP_ERROR = "unsupported backup format version"


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[Cluster]:
    """A configured cluster without data."""
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        yield cluster


def write_later_data(directory: Path) -> None:
    """Write the data directories of a master and a worker, as a later release might."""
    for daemon, name in (("m1", "vote.json"), ("w1", "assignment.bin")):
        data = directory / "data" / daemon
        data.mkdir(parents=True)
        (data / "format").write_text(f"{LATER_FORMAT}\n")
        (data / name).write_text("not readable by this release")


def describe_files(directory: Path) -> dict[Path, object]:
    described: dict[Path, object] = {}
    for path in directory.rglob("*"):
        status = path.stat()
        content = path.read_bytes() if path.is_file() else None
        described[path] = (status.st_mode, status.st_mtime_ns, content)
    return described


def check_refused(command: str, directory: Path, error: str) -> None:
    """Run a program in `directory`. It must print `error` once, and change nothing there."""
    before = describe_files(directory)
    name, *arguments = command.split()
    result = subprocess.run([program(name), *arguments], cwd=directory, capture_output=True, text=True, timeout=WAIT_S)
    assert result.returncode == 1, result.stderr
    message = " ".join(result.stderr.split())
    assert message.count(error) == 1, message
    assert "Traceback" not in message
    assert describe_files(directory) == before


@pytest.mark.parametrize(
    "command",
    [
        "coordinator --id m1",
        "worker-agent --id w1",
        "worker-agent --id w1 --join 127.0.0.1:1 --dir .",
        "clusterctl nodes join w1 --join 127.0.0.1:1 --dir .",
        "clusterctl backup create new.backup --from data/m1",
    ],
)
def test_a_daemons_directory_is_refused(stopped: Cluster, command: str) -> None:
    """Not even the lock file is created."""
    write_later_data(stopped.directory)
    check_refused(command, stopped.directory, DIRECTORY_ERROR)


def test_data_without_a_format_file_is_refused(stopped: Cluster) -> None:
    """It is not mistaken for a new directory."""
    write_later_data(stopped.directory)
    (stopped.directory / "data/w1/format").unlink()
    check_refused("worker-agent --id w1", stopped.directory, "has data of an unknown format")


@pytest.mark.parametrize(("command", "marker"), [("serve", "serve.json"), ("dev", "quickstart.json")])
def test_a_machines_directory_is_refused(tmp_path: Path, command: str, marker: str) -> None:
    """The error comes before one about an option of the later release, and no daemon is started."""
    write_later_data(tmp_path)
    (tmp_path / marker).write_text('{"master": "m1", "worker": "w1"}')
    (tmp_path / "cluster.toml").write_text("[cluster]\nlater_option = 1\n")
    check_refused(f"clusterctl {command} --dir . --app {APP}", tmp_path, DIRECTORY_ERROR)


@pytest.mark.parametrize(
    ("command", "content", "error"),
    [
        pytest.param("restore masters {} --all", LATER_MASTERS_BACKUP, "version 2 of the format", id="masters"),
        pytest.param("restore masters {} --all --user-state", LATER_FULL_BACKUP, FULL_BACKUP_ERROR, id="full"),
        pytest.param("restore shards {}", LATER_FULL_BACKUP, FULL_BACKUP_ERROR, id="shards"),
        pytest.param("users restore ann {}", b"some other file", "not a backup", id="user"),
    ],
)
def test_a_backup_is_refused(stopped: Cluster, command: str, content: bytes, error: str) -> None:
    """No directory is created, and no cluster is asked."""
    backup = stopped.directory / "unknown.backup"
    backup.write_bytes(content)
    check_refused(f"clusterctl {command.format(backup)}", stopped.directory, error)


def test_no_cluster_is_rebuilt_from_a_backup(tmp_path: Path) -> None:
    """The command's own directory stays empty."""
    backup = tmp_path / "unknown.backup"
    backup.write_bytes(LATER_FULL_BACKUP)
    directory = tmp_path / "new"
    directory.mkdir(mode=0o700)
    check_refused(f"clusterctl restore cluster {backup} .", directory, FULL_BACKUP_ERROR)
