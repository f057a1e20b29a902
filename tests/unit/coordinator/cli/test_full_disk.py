"""Finding the full disk of a master on this machine."""

import socket
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.loader import config_without_cluster
from coordinator.common.console import full_disk

MIB = 1 << 20


def problem_with(monkeypatch: pytest.MonkeyPatch, data: Path, free_bytes: int) -> str:
    """Return the problem of a master m1 whose large disk has this much space."""
    monkeypatch.setattr(full_disk, "measure_space", lambda _: (free_bytes, 512 * MIB))
    monkeypatch.setattr(full_disk, "SERVICE_DATA_DIRECTORY", data / "service")
    return full_disk.full_disk_problem(replace(config_without_cluster(), data_directory=str(data)))


def test_only_a_local_master_on_a_full_disk_is_blamed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A workstation's full disk is no cause, and neither is a disk that is merely low on space."""
    assert problem_with(monkeypatch, tmp_path, 0) == ""
    (tmp_path / "m1").mkdir()
    assert problem_with(monkeypatch, tmp_path, 400 * MIB) == ""
    assert problem_with(monkeypatch, tmp_path, 0).startswith(f"the disk of {tmp_path / 'm1'} is full")


def test_the_services_directory_is_checked_too(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The configuration of a master with its own account does not name it."""
    (directory := tmp_path / "service" / "m1").mkdir(parents=True)
    assert problem_with(monkeypatch, tmp_path, 0).startswith(f"the disk of {directory} is full")


def test_a_private_directory_is_measured_from_outside(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """An operator's account may not enter the master's directory."""
    stat = Path.stat

    def stat_from_outside(path: Path, **options):
        if tmp_path in path.parents:
            raise PermissionError
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", stat_from_outside)
    assert problem_with(monkeypatch, tmp_path / "data", 0).startswith(f"the disk of {tmp_path} is full")


def test_status_check_names_the_full_disk(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys) -> None:
    """The diagnosis gives the same cause as `status` when the only master has exited."""
    (tmp_path / "m1").mkdir()
    monkeypatch.setattr(full_disk, "measure_space", lambda _: (0, 512 * MIB))
    with ExitStack() as stack:
        lines = ["[security]", 'mode = "plaintext"', "[cluster]", f'data_directory = "{tmp_path}"', "[masters.m1]"]
        for name in ("grpc", "peer", "http"):
            closed_port = stack.enter_context(socket.socket())
            closed_port.bind(("127.0.0.1", 0))
            lines.append(f'{name}_address = "127.0.0.1:{closed_port.getsockname()[1]}"')
        config = tmp_path / "cluster.toml"
        config.write_text("\n".join(lines))
        assert run(["--config", str(config), "--timeout", "0.5", "status", "check", "-o", "json"]) == 1
    assert f"the disk of {tmp_path / 'm1'} is full" in capsys.readouterr().out
