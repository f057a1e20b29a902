"""`clusterctl scale roll` on real processes, under load."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import UnknownTask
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
CHANGED = APP.format(2).replace("answer()", "answer(question: str)") + "app.task(lambda: 3, name='added', pool='gpt')\n"
FAILING_CHECK = "app.health_check(lambda: False)"


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(config, scaling=ScalingSettings((PoolScalingSettings("gpt", instances_min=2, instances_max=2),)))


@pytest.mark.campaign
def test_a_roll_fails_no_request_and_stops_at_broken_code(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each task has a single attempt, so an interrupted one would fail."""
    (module := tmp_path / "rolled.py").write_text(APP.format(1))
    with app_cluster(tmp_path, "rolled:app", workers=1, change=configure, pools=("default",)) as cluster:
        client, done = cluster.client(), threading.Event()
        roll = ["--config", str(cluster.config_path), "scale", "roll", "gpt"]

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
@pytest.mark.parametrize(
    ("fault", "health"),
    [("app.on_startup(lambda: 1 / 0)", "starting"), (FAILING_CHECK, "degraded")],
    ids=["hook", "check"],
)
def test_a_version_that_is_never_healthy_changes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], fault: str, health: str
) -> None:
    """The leader is killed while the new instance runs, and calls of the old version go on."""

    def impatient(config: ClusterConfig) -> ClusterConfig:
        return replace(configure(config), provisioner=replace(config.provisioner, start_timeout_s=25))

    (module := tmp_path / "rolled.py").write_text(APP.format(1))
    with app_cluster(tmp_path, "rolled:app", masters=3, workers=1, change=impatient, pools=("default",)) as cluster:
        client = cluster.client()
        wait_until(lambda: [row.phase for row in client.instances.list().instances] == ["ready"] * 2, "two serve")
        before = client.tasks.catalog()

        def fail_over() -> None:
            def has_started() -> bool:
                new = (each for each in client.nodes.list().nodes if each.node.id not in before.instances)
                return any(each.connected and each.metrics.health == health for each in new)

            wait_until(has_started, "the new instance reports")
            cluster.kill(cluster.wait_leader())

        module.write_text(CHANGED + fault)
        with ThreadPoolExecutor() as threads:
            roll = threads.submit(run, ["--config", str(cluster.config_path), "scale", "roll", "gpt"])
            failover = threads.submit(fail_over)
            while not roll.done():
                assert client.tasks.submit("answer").result(WAIT_S) == 1
                assert client.tasks.catalog().tasks == before.tasks
        failover.result()
        assert roll.result() == 1
        assert "2 of 2 old instances still serve" in capsys.readouterr().err
        wait_until(lambda: len(client.instances.list().instances) == 2, "the failed instance is gone")
        assert client.tasks.catalog().tasks == before.tasks


@pytest.mark.campaign
def test_a_version_that_has_served_leaves_nothing_behind(tmp_path: Path) -> None:
    """It crashes beside the old one. Without a healthy peer, it then serves despite a failed check."""
    (module := tmp_path / "rolled.py").write_text(APP.format(1))
    with app_cluster(tmp_path, "rolled:app", workers=3) as cluster:
        tasks = cluster.client().tasks
        before = tasks.catalog().tasks

        def deploy(source: str, *workers: str) -> None:
            module.write_text(source)
            cluster.stop(workers)
            cluster.start(workers)
            wait_until(lambda: "added" in tasks.catalog().tasks, "the new version has registered")
            assert tasks.submit("added").result(WAIT_S) == 3

        deploy(CHANGED, "w3")
        cluster.wait_ready()
        cluster.kill("w3")
        wait_until(lambda: tasks.catalog().tasks == before, "the old definitions are back")
        assert wait_until(lambda: tasks.submit("answer"), "the call is accepted").result(WAIT_S) == 1
        with pytest.raises(UnknownTask):
            tasks.submit("added")
        deploy(CHANGED + FAILING_CHECK, "w1", "w2")
