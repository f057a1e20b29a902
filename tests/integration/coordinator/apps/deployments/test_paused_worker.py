"""A worker misses a deployment during a pause that is too short to end its session."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.apps import released
from tests.support.faults.freezing import frozen
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

BATCHES = 10


def with_long_sessions(config: ClusterConfig) -> ClusterConfig:
    return replace(config, session=replace(config.session, session_lease_s=WAIT_S))


def test_a_paused_worker_gets_no_task_for_its_old_code(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The command has reported success without it, so it is passed over until it has started the release."""
    directory = tmp_path_factory.mktemp("cluster")
    edited = tmp_path_factory.mktemp("edited")
    hold_file = edited / "hold"
    source = Path(released.__file__).read_text()
    (directory / "shop.py").write_text(source)
    (edited / "shop.py").write_text(source.replace('"WORD"', '"new"').replace('"HOLD_FILE"', repr(str(hold_file))))
    with app_cluster(directory, "shop:app", workers=3, change=with_long_sessions) as cluster:
        client = cluster.client()

        def run_batch() -> set[str]:
            tasks = [client.tasks.submit("word", {}) for _ in range(12)]
            assert {task.result(WAIT_S) for task in tasks} == {"new"}
            return {task.get().attempts[-1].instance_id for task in tasks}

        def state_of_w3() -> str:
            (app,) = client.deployments.list()
            return next(each.state for each in app.instances if each.id == "w3")

        process_id = cluster.process("w3").process_id
        assert process_id
        with frozen(process_id):
            wait_until(lambda: state_of_w3() == "down", "the leader misses it")
            done = run_clusterctl("--config", cluster.config_path, "deploy", directory=edited, merges_output=True)
            assert done.returncode == 0, done.stdout
            hold_file.touch()
        wait_until(lambda: state_of_w3() == "loading", "it is back")
        for _ in range(BATCHES):
            run_batch()
        hold_file.unlink()
        wait_until(lambda: "w3" in run_batch(), "it serves the release")
