"""A worker with the default slots holds hundreds of turns, and bounds what is scarce by other means."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import pytest

from coordinator.client import ClusterClient
from coordinator.common.model.errors import TaskError
from coordinator.common.runtime.cgroups import usable_cores
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.cgroup_limits import read_limits

APP = "tests.support.apps.crowd:app"
SMALL_MACHINE = """
import sys
if any(each.endswith("worker-agent") for each in sys.orig_argv):
    from worker_agent.tasks.executor import capacity
    capacity.SANDBOX_BYTES = 1 << 60
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("capacity"), APP, workers=1, slots=0) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture
def end(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The file that lets the tasks end."""
    path = tmp_path_factory.mktemp("end") / "end"
    yield path
    path.touch()


def submit(client: ClusterClient, name: str, count: int, end: Path) -> list[Any]:
    return [client.tasks.submit(name, {"end": str(end)}, user=f"user{number}") for number in range(count)]


def count_started(tasks: Sequence[Any]) -> int:
    return sum(bool(task.get().outputs) for task in tasks)


def count_running(client: ClusterClient) -> int:
    return sum(pool.running for pool in client.pools.list())


def test_two_hundred_turns_stream_at_once_and_each_value_arrives(client: ClusterClient, end: Path) -> None:
    tasks = submit(client, "count", 200, end)
    last = tasks[-1].stream(WAIT_S)
    beginning = [next(last) for _ in range(5)]
    assert count_running(client) == 200
    end.touch()
    assert [*beginning, *last] == list(range(tasks[-1].result(WAIT_S)))
    for task in tasks[::20]:
        assert list(task.stream(WAIT_S)) == list(range(task.result(WAIT_S)))


def test_turns_are_refused_while_handlers_block_their_loops(
    cluster: LocalCluster, client: ClusterClient, end: Path
) -> None:
    """A refusal stores nothing. Stops and health checks are served, and every accepted turn ends."""
    token = client.tokens.create("crowd")
    url = f"http://{gateway_address(cluster, 'w1')}"
    responses: dict[str, httpx.Response] = {}
    with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {token}"}, timeout=WAIT_S) as http:

        def is_next_user_refused() -> bool:
            user = f"guest{len(responses)}"
            message = {"task": "stutter", "text": str(end)}
            responses[user] = http.post("/v1/threads/main/messages", params={"user": user}, json=message)
            return not responses[user].is_success

        wait_until(is_next_user_refused, "a turn is refused")
        refused_user, refusal = responses.popitem()
        assert refusal.status_code == 429, refusal.text
        assert refusal.json()["message"] == "The service is busy right now. Please try again in a few seconds."
        assert int(refusal.headers["Retry-After"]) >= 1
        assert not client.threads.list(user=refused_user).threads
        assert http.get("/health").is_success
        stopped_user, _ = responses.popitem()
        assert client.threads.stop("main", user=stopped_user) == 1

    queued = client.tasks.submit("hurry", user="ann")
    end.touch()
    client.threads.post("stutter", str(end), user=refused_user, thread="main").result(WAIT_S)
    queued.result(WAIT_S)
    wait_until(lambda: count_running(client) == 0, "the turns have ended")
    assert {task.state for user in responses for task in client.tasks.list(user=user).tasks} == {"succeeded"}


@pytest.mark.full
def test_a_plain_task_with_a_deadline_starts_if_the_status_shows_a_free_slot(client: ClusterClient, end: Path) -> None:
    """A deadline is checked against the slots, so a lower limit on threads would let accepted tasks expire."""
    tasks = [
        client.tasks.submit("block", {"end": str(end)}, user=f"user{number}", deadline_s=10 * WAIT_S)
        for number in range(200)
    ]
    wait_until(lambda: count_started(tasks) == len(tasks), "all have started")
    assert count_running(client) == len(tasks)
    assert client.tasks.submit("hurry", user="ann").result(WAIT_S) == 1
    end.touch()
    for task in tasks:
        task.result(WAIT_S)


@pytest.mark.full
def test_plain_parents_that_fill_the_slots_do_not_deadlock(tmp_path: Path, end: Path) -> None:
    """A parent keeps its thread while it waits for its child, but not its slot."""
    with app_cluster(tmp_path, APP, workers=1, slots=12) as cluster:
        tasks = submit(cluster.client(), "await_child", 20, end)
        wait_until(lambda: count_started(tasks) >= 10, "the slots are taken")
        end.touch()
        for task in tasks:
            task.result(WAIT_S)


@pytest.mark.full
def test_a_task_that_always_crashes_is_found_among_many_that_go_on(client: ClusterClient, end: Path) -> None:
    """The others may not fail even once, and most of them are interrupted only by the first crash."""
    tasks = submit(client, "stand_by", 64, end)
    wait_until(lambda: count_started(tasks) == len(tasks), "all have started")
    culprit = client.tasks.submit("crash", user="ann")
    wait_until(lambda: len(culprit.get().attempts) >= 3, "its group has crashed too")
    assert client.tasks.submit("hurry", user="bob").result(WAIT_S) == 1, "other tasks still start"
    end.touch()
    with pytest.raises(TaskError, match="process died"):
        culprit.result(WAIT_S)
    assert culprit.get().failures == 2
    for task in tasks:
        task.result(WAIT_S)
    # The worker may have started a second process, whose tasks are not interrupted at all.
    assert sum(len(task.get().attempts) <= 2 for task in tasks) >= 3 * len(tasks) // 4


@pytest.mark.full
def test_a_burst_of_large_tasks_does_not_exhaust_memory(tmp_path: Path) -> None:
    """Together they need twice what a handler process may have."""
    with app_cluster(tmp_path, APP, workers=1, slots=0, handler_memory_bytes_max=512 << 20) as cluster:
        client = cluster.client()
        arguments = {"size_mib": 20, "wait_s": 1.5}
        tasks = [client.tasks.submit("hoard", arguments, user=f"user{number}") for number in range(50)]
        assert {task.result(WAIT_S) for task in tasks} == {20}
        assert not any(attempt.outcome == "crashed" for task in tasks for attempt in task.get().attempts)


@pytest.mark.full
@pytest.mark.usefixtures("bubblewrap")
def test_sandboxes_take_turns(tmp_path: Path, end: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SMALL_MACHINE)
    with app_cluster(tmp_path, APP, workers=1, slots=0) as cluster:
        client = cluster.client()
        tasks = submit(client, "use_sandbox", 13, end)
        wait_until(lambda: count_started(tasks) >= 10, "ten sandboxes run")
        client.tasks.submit("process_id", {"wait_s": 1}).result(WAIT_S)
        assert count_started(tasks) == 10
        end.touch()
        for task in tasks:
            task.result(WAIT_S)


@pytest.mark.campaign
@pytest.mark.skipif(usable_cores(read_limits()) < 2, reason="needs two cores, and one of them idle")
def test_a_busy_process_gets_a_second_one_which_a_reload_keeps(client: ClusterClient, end: Path) -> None:
    def find_processes() -> set[int]:
        probes = [client.tasks.submit("process_id", {"wait_s": 0.5}) for _ in range(6)]
        return {probe.result(WAIT_S) for probe in probes}

    assert len(find_processes()) == 1
    tasks = submit(client, "compute", 2, end)
    wait_until(lambda: len(find_processes()) == 2, "a second process takes tasks")
    old = find_processes()
    list(client.deployments.reload("w1"))
    new = find_processes()
    assert len(new) == 2
    assert not new & old
    end.touch()
    for task in tasks:
        task.result(WAIT_S)
        assert len(task.get().attempts) == 1
