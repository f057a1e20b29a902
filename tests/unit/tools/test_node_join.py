"""Which configuration tools/node-join takes; integration/test_node_join_leave.py has the whole way."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.config.loader import load, render, worker_settings
from coordinator.config.settings import ClusterConfig, MasterSettings, SecuritySettings
from coordinator.dev.daemons import running_with
from tools.dev import node_join
from tools.dev.node_place import NodeError, Place

MASTER = MasterSettings("m1", "127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103")
CLUSTER = ClusterConfig(masters=(MASTER,), security=SecuritySettings(mode="plaintext"))


def write(path: Path, name: str) -> None:
    """The configuration of a cluster with this name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(render(dataclasses.replace(CLUSTER, name=name)))


def test_the_clusters_file_comes_before_the_workers_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Shows that what the command, the environment or the folder names is taken, and said, before the old copy is."""

    def ask(config: ClusterConfig, *_: object) -> None:
        raise NodeError(f"asked {config.name}")

    monkeypatch.setattr(node_join, "client_of", ask)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("CLUSTER_CONFIG", raising=False)
    monkeypatch.chdir(tmp_path)
    arguments = ["--id", "w9", "--dir", str(tmp_path / "w9")]

    def asked() -> tuple[str, str]:
        assert node_join.main(arguments) == 1
        said = capsys.readouterr()
        return said.out.split()[-1], said.err.split()[-1]

    write(tmp_path / "state" / "coordinator" / "quickstart" / "cluster.toml", "quickstart")
    write(tmp_path / "w9" / "cluster.toml", "copy")
    assert asked() == (str(tmp_path / "w9" / "cluster.toml"), "copy")
    write(tmp_path / "cluster.toml", "here")
    assert asked() == ("cluster.toml", "here")
    write(tmp_path / "named.toml", "named")
    monkeypatch.setenv("CLUSTER_CONFIG", "named.toml")
    assert asked() == ("named.toml", "named")
    write(tmp_path / "given.toml", "given")
    arguments += ["--config", "given.toml"]
    assert asked() == ("given.toml", "given")


def test_a_repeated_join_keeps_what_the_first_was_told(tmp_path: Path) -> None:
    """Shows that the worker's zone and address hold under the cluster's newer file, until it or an option differs."""
    place = Place("w9", tmp_path)

    def joined(cluster: ClusterConfig, *more: str) -> ClusterConfig:
        return node_join.worker_config(cluster, node_join.parser().parse_args(["--id", "w9", *more]), place)

    node_join.prepare(place, joined(CLUSTER, "--zone", "b", "--grpc-address", "127.0.0.1:7999"))
    newer = dataclasses.replace(CLUSTER, worker=dataclasses.replace(CLUSTER.worker, weight=2.0))
    worker = worker_settings(joined(newer), "w9")
    assert (worker.zone, worker.grpc_address, worker.weight) == ("b", "127.0.0.1:7999", 2.0)
    assert worker_settings(joined(newer, "--zone", "c"), "w9").zone == "c"
    listed = dataclasses.replace(newer, workers=(dataclasses.replace(newer.worker, id="w9", zone="d"),))
    assert worker_settings(joined(listed), "w9").zone == "d"
    assert worker_settings(load(place.config), "w9").zone == "b"


def test_a_daemon_is_known_by_its_file_however_that_was_named(tmp_path: Path) -> None:
    """Two clusters on one machine are started from their folders with the same words; none is taken for the other."""
    script = tmp_path / "worker-agent"
    script.write_text("import sys; print('up', flush=True); sys.stdin.read()")
    configs = [tmp_path / name / "cluster.toml" for name in ("one", "other")]
    for config in configs:
        config.parent.mkdir()
    command = [sys.executable, str(script), "--config", "cluster.toml", "--id", "w1"]
    with subprocess.Popen(command, cwd=configs[0].parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert [list(running_with(config)) for config in configs] == [[(process.pid, "w1")], []]
        process.communicate()
