"""Waits and signals on a real cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator

import psutil
import pytest

from coordinator.api.records import Task
from coordinator.cli.main import run
from coordinator.client import TaskFailed, TaskFinished, TaskNotFound
from coordinator.dev.local_cluster import LocalCluster
from coordinator.features.tasks.client import TaskHandle
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.waits:app"

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("cluster"), APP) as running:
        yield running


def is_suspended(task: Task) -> bool:
    return task.state == "waiting" and bool(task.wait)


def wait_for_signal(handle: TaskHandle) -> None:
    wait_until(lambda: list(handle.get().wait.signals), "the task waits for a signal")


def test_a_waiter_lets_the_next_message_run(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """The first message waits for a signal, and the second polls in a thread."""
    tasks, command = cluster.client().tasks, ["--config", str(cluster.config_path), "tasks"]
    approve, poll, stop = (tasks.submit(name, user="ann") for name in ("approve", "poll", "stop"))
    assert (stop.result(WAIT_S), poll.result(WAIT_S)) == (None, "stopped")
    wait_for_signal(approve)
    assert run([*command, "show", approve.id]) == 0
    assert "it waits for signal 'approval' until" in capsys.readouterr().out
    assert run([*command, "signal", approve.id, "approval", '"yes"', "--idempotency-key", "k"]) == 0
    assert approve.result(WAIT_S) == ["yes", 1, True]
    assert ["asking" in line.text for line in approve.logs()] == [True]
    approve.signal("approval", "yes", idempotency_key="k")
    with pytest.raises(TaskFinished):
        approve.signal("approval")


def test_a_task_signals_only_its_own_user(cluster: LocalCluster) -> None:
    tasks = cluster.client().tasks
    approve = tasks.submit("approve", user="bob")
    with pytest.raises(TaskFailed, match=TaskNotFound.__name__):
        tasks.submit("forward", {"target": approve.id}, user="eve").result(WAIT_S)
    tasks.submit("forward", {"target": approve.id}, user="bob")
    assert approve.result(WAIT_S) == ["from a task", 1, None]


def test_a_pipeline_item_takes_its_signals_along(cluster: LocalCluster) -> None:
    item = cluster.client().tasks.submit("gates", user="cat", delay_s=0.2)
    item.signal("open", 1)
    item.signal("open", 2)
    assert item.result(WAIT_S) == [1, 2]


def test_a_crash_during_a_wait_uses_no_attempt(cluster: LocalCluster) -> None:
    task = cluster.client().tasks.submit("wait_in_step")
    process_id = next(task.stream(WAIT_S))
    wait_until(lambda: task.get().wait.signals, "the task waits")
    psutil.Process(process_id).kill()
    wait_until(lambda: task.get().attempts[0].outcome, "the attempt has ended")
    task.signal("open", 1)
    assert task.result(WAIT_S) == 1


def test_suspended_tasks_survive_a_failover(cluster: LocalCluster) -> None:
    """They outnumber the slots and outlast their time limits. A cycle among suspended tasks is still found."""
    client = cluster.client()
    cycle = client.tasks.submit("await_delayed", user="cycle")
    parent = client.tasks.submit("parent", user="parent")
    waiters = [client.tasks.submit("approve", user=f"user{number}") for number in range(8)]
    wait_until(lambda: all(is_suspended(each.get()) for each in [parent, *waiters]), "the tasks are suspended")
    with pytest.raises(TaskFailed, match="WaitCycle"):
        cycle.result(WAIT_S)
    (child_id,) = parent.get().wait.children
    assert [json.loads(each.value) for each in client.state.scan("parent")] == [child_id]
    for worker in cluster.worker_ids:
        cluster.kill(worker)
    for worker in cluster.worker_ids:
        cluster.restart(worker)
    cluster.wait_ready()
    for number, waiter in enumerate(waiters):
        waiter.signal("approval", number)
    client.tasks.handle(child_id).signal("open")
    assert [each.result(WAIT_S) for each in waiters] == [[number, 1, None] for number in range(8)]
    assert parent.result(WAIT_S) == [None, True]
