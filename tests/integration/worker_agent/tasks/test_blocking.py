"""What keeps one handler from holding up the others: a process for P0, and the end of a blocked process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps.blocking import HOLD_VARIABLE
from tests.support.handles import first_output, outcomes
from tests.support.waiting import WAIT_S, wait_until


@pytest.fixture(scope="module")
def hold(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    path = tmp_path_factory.mktemp("hooks") / "hold"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(HOLD_VARIABLE, str(path))
        yield path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, hold: Path) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.support.apps.blocking:app", workers=1) as running:
        wait_until(lambda: process_of(running, "P0") != process_of(running, "P2"), "P0 has its own process")
        yield running


def process_of(cluster: LocalCluster, priority: str) -> int:
    return int(cluster.client().tasks.submit("process_id", priority=priority).result(WAIT_S))


def test_p0_and_what_it_calls_have_their_own_process(cluster: LocalCluster) -> None:
    """A child that is only submitted, or declares a class, stays with the other classes."""
    urgent = process_of(cluster, "P0")
    shared = process_of(cluster, "P1")
    processes = cluster.client().tasks.submit("voice").result(WAIT_S)
    assert processes == {"own": urgent, "called": urgent, "declared": shared, "submitted": shared}


def test_a_failure_is_in_the_workers_log(cluster: LocalCluster) -> None:
    """The log leads to the first task that has failed in this way, and never quotes the message."""
    first = cluster.client().tasks.submit("fail", {"message": "hunter2"}).wait(WAIT_S)
    cluster.client().tasks.submit("fail", {"message": "again"}).wait(WAIT_S)
    log = cluster.process("w1").log.read_text()
    assert log.count("task fail raised ValueError") == 1
    assert f"clusterctl tasks logs {first.id}" in log
    assert "hunter2" not in log


@pytest.mark.full
def test_tasks_leave_a_blocked_process(cluster: LocalCluster, tmp_path: Path) -> None:
    """They finish while the handler still blocks. No task uses its only attempt, and the operator learns the cause."""
    client = cluster.client()
    bystanders = [client.tasks.submit("wait", {"path": str(tmp_path / "go")}) for _ in range(5)]
    for handle in bystanders:
        first_output(handle)
    blocker = client.tasks.submit("block", {"path": str(tmp_path / "unblock")})
    cause = "task block blocked the event loop"

    def health_reasons() -> list[str]:
        return list(client.nodes.list().nodes[0].metrics.health_reasons)

    wait_until(lambda: health_reasons() == [f"application: {cause}"], "the health check names the task")
    latecomer = client.tasks.submit("process_id")
    assert outcomes(client.tasks.submit("process_id", priority="P0")) == ["succeeded"]
    (tmp_path / "go").touch()
    for handle in bystanders:
        assert outcomes(handle) == ["released", "succeeded"]
    assert outcomes(latecomer) == ["succeeded"]

    wait_until(lambda: not health_reasons(), "the instance is healthy again")
    assert any(cause in note for note in client.status().notes)
    (tmp_path / "unblock").touch()
    assert outcomes(blocker) == ["crashed", "succeeded"]
    assert any("in block_until" in line.text for line in blocker.logs())


@pytest.mark.full
@pytest.mark.parametrize("lost_class", ["P2", "P0"])
def test_p0_runs_while_either_process_is_replaced(cluster: LocalCluster, hold: Path, lost_class: str) -> None:
    """The replacement is kept in its startup hook meanwhile."""
    lost = psutil.Process(process_of(cluster, lost_class))
    hold.touch()
    try:
        lost.kill()
        wait_until(lambda: not lost.is_running(), "the process is gone")
        assert process_of(cluster, "P0") != lost.pid
    finally:
        hold.unlink()
    wait_until(lambda: process_of(cluster, "P0") != process_of(cluster, "P2"), "both processes run")
