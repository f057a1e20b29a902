"""`clusterctl instances roll` on real processes, under load."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings, ScalingSettings
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

APP = """
import asyncio
from worker_agent import App

app = App()
app.task(lambda: None, name="unused")

@app.task(pool="gpt", attempts_max=1)
async def answer() -> int:
    return await asyncio.sleep(0.2, {})
"""


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(config, scaling=ScalingSettings((PoolScalingSettings("gpt", instances_min=2, instances_max=2),)))


@pytest.mark.campaign
def test_a_roll_fails_no_request_and_stops_at_broken_code(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each task has a single attempt, so an interrupted one would fail."""
    (module := tmp_path / "rolled.py").write_text(APP.format(1))
    with app_cluster(tmp_path, "rolled:app", workers=1, change=configure, pools=("default",)) as cluster:
        client, done = cluster.client(), threading.Event()
        roll = ["--config", str(cluster.config_path), "instances", "roll", "gpt"]

        def versions() -> dict[str, str]:
            (pool,) = client.pools.list(pool="gpt")
            return {each.id: each.app_version for each in pool.instances if not each.excluded_reason}

        def call() -> list[int]:
            results = []
            while not done.is_set():
                results.append(client.tasks.submit("answer").result(WAIT_S))
            return results

        wait_until(lambda: len(versions()) == 2, "two instances serve")
        before = versions()
        with ThreadPoolExecutor() as threads:
            callers = [threads.submit(call) for _ in range(3)]
            try:
                module.write_text("broken(")
                assert run(roll) == 1
                assert "2 of 2 old instances still serve" in capsys.readouterr().err
                assert versions() == before
                module.write_text(APP.format(2))
                assert run(roll) == 0
            finally:
                done.set()
        assert {(each.result()[0], each.result()[-1]) for each in callers} == {(1, 2)}
        (version,) = set(versions().values())
        assert version not in before.values()


@pytest.mark.campaign
def test_a_failed_roll_leaves_the_old_parameters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Code that fails its startup hook never registers. Code that fails a health check does, until it is gone."""

    def impatient(config: ClusterConfig) -> ClusterConfig:
        return replace(configure(config), provisioner=replace(config.provisioner, start_timeout_s=25))

    (module := tmp_path / "rolled.py").write_text(APP.format(1))
    with app_cluster(tmp_path, "rolled:app", workers=1, change=impatient, pools=("default",)) as cluster:
        client = cluster.client()

        def is_new() -> bool:
            return "question" in client.tasks.catalog().tasks["answer"].arguments_schema

        wait_until(lambda: [row.phase for row in client.instances.list().instances] == ["ready"] * 2, "two serve")
        changed = APP.format(2).replace("answer()", "answer(question: str)")
        module.write_text(changed + "app.on_startup(lambda: 1 / 0); app.task(lambda: 1, name='added', pool='gpt')")
        with ThreadPoolExecutor() as threads:
            roll = threads.submit(run, ["--config", str(cluster.config_path), "instances", "roll", "gpt"])
            while not roll.done():
                assert client.tasks.submit("answer").result(WAIT_S) == 1
        assert roll.result() == 1
        assert "2 of 2 old instances still serve" in capsys.readouterr().err
        assert "added" not in client.tasks.catalog().tasks
        wait_until(lambda: len(client.instances.list().instances) == 2, "the failed instance is gone")
        module.write_text(changed + "app.health_check(lambda: False)")
        with ThreadPoolExecutor() as threads:
            registered = threads.submit(wait_until, is_new, "the catalog has the new parameters")
            assert run(["--config", str(cluster.config_path), "instances", "roll", "gpt"]) == 1
            registered.result()
        assert "2 of 2 old instances still serve" in capsys.readouterr().err
        wait_until(lambda: not is_new(), "the catalog has the old parameters")
        assert wait_until(lambda: client.tasks.submit("answer"), "the call is accepted").result(WAIT_S) == 1
