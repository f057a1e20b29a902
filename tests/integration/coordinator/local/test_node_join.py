"""Which configuration `clusterctl nodes join` uses, and how it finds a running worker."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.loader import load, render, worker_settings
from coordinator.common.config.settings import ClusterConfig, MasterSettings, SecuritySettings
from coordinator.local.daemons import running_with
from coordinator.local.local_worker import LocalWorker

MASTER = MasterSettings("m1", "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
CLUSTER = ClusterConfig(masters=(MASTER,), security=SecuritySettings(mode="plaintext"))


def test_cluster_file_takes_precedence_over_the_workers_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The option, the environment and the working directory take precedence over the worker's saved copy."""

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("CLUSTER_CONFIG", raising=False)
    monkeypatch.chdir(tmp_path)

    def chosen(*options: str) -> Path:
        assert run(["--timeout", "0.1", *options, "nodes", "join", "w9", "--dir", "w9", "--dry-run"]) != 0
        return Path(capsys.readouterr().out.split()[-1]).resolve().relative_to(tmp_path)

    quickstart = tmp_path / "state" / "coordinator" / "quickstart"
    quickstart.mkdir(parents=True)
    for path in (quickstart / "cluster.toml", Path("named.toml"), Path("given.toml")):
        path.write_text(render(CLUSTER))
    LocalWorker("w9", tmp_path / "w9").save_config(CLUSTER)
    assert chosen() == Path("w9/cluster.toml")
    Path("cluster.toml").write_text(render(CLUSTER))
    assert chosen() == Path("cluster.toml")
    monkeypatch.setenv("CLUSTER_CONFIG", "named.toml")
    assert chosen() == Path("named.toml")
    assert chosen("--config", "given.toml") == Path("given.toml")


def test_repeated_join_keeps_the_saved_options(tmp_path: Path) -> None:
    """The saved zone and address survive a newer cluster file, unless that file or an option overrides them."""
    local = LocalWorker("w9", tmp_path)

    local.save_config(local.build_config(CLUSTER, zone="b", grpc_address="127.0.0.1:7999"))
    newer = dataclasses.replace(CLUSTER, worker=dataclasses.replace(CLUSTER.worker, weight=2.0))
    worker = worker_settings(local.build_config(newer), "w9")
    assert (worker.zone, worker.grpc_address, worker.weight) == ("b", "127.0.0.1:7999", 2.0)
    assert worker_settings(local.build_config(newer, zone="c"), "w9").zone == "c"
    listed = dataclasses.replace(newer, workers=(dataclasses.replace(newer.worker, id="w9", zone="d"),))
    assert worker_settings(local.build_config(listed), "w9").zone == "d"
    assert worker_settings(load(local.config), "w9").zone == "b"


def test_daemon_is_identified_by_its_resolved_config_path(tmp_path: Path) -> None:
    """Two clusters started with the same relative path from different directories are told apart."""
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
