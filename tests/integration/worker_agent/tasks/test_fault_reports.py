"""What an operator sees of a skewed worker."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli import main
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.settings import ClusterConfig
from tests.support.cluster import Cluster, restart_with
from tests.support.faults.faketime import faketime_variables
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT


@pytest.mark.full
def test_a_skewed_worker(
    tmp_path: Path,
    faketime: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The only worker starts two hours ahead."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=1, replicas=1))

    def cli(command: str) -> str:
        main.run(command.split())
        return " ".join(capsys.readouterr().out.split())

    with Cluster(tmp_path / "cluster", masters=1, workers=1, change=change) as cluster:
        monkeypatch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        cluster.start(["m1"])
        with monkeypatch.context() as environment:
            environment.setenv("PYTHONPATH", str(ROOT))
            for name, value in faketime_variables(faketime).items():
                environment.setenv(name, value)
            environment.setenv("FAKETIME", "+2h")
            restart_with(cluster, "w1", "--app", "tests.support.apps.task_api:app")
        with cluster.client() as client:
            wait_until(lambda: sum(bool(pool.slots) for pool in client.pools.list()) == 2, "both pools have slots")
            gate = tmp_path / "gate"
            handle = client.tasks.submit("hold", {"path": str(gate)}, deadline_s=0.2)
            assert abs(handle.get().submitted_unix_ms / 1000 - time.time()) < 60
            assert handle.wait().state == "expired"
            gate.touch()
            assert cli("queues redrive --all --expired") == "redrove 1 task"
            assert handle.wait().state == "succeeded"
        wait_until(lambda: "worker w1 is 7200 s ahead" in cli("status"), "the status shows the skew")
