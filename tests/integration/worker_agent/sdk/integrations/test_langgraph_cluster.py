"""Durable LangGraph graphs on a real cluster, whose workers are killed."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from coordinator.client import Retraction
from coordinator.dev.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full


@pytest.mark.parametrize(("name", "is_parallel"), [("langgraph_stream", False), ("langgraph_blocking", True)])
def test_a_kill_before_the_third_tool_repeats_nothing(
    cluster: LocalCluster, model: ScriptedModel, kill_worker_at: Callable[[str], None], name: str, is_parallel: bool
) -> None:
    client, job = cluster.client(), unique_name("job")
    calls = [call("work", place=f"{job}/{number}") for number in "123"]
    message = script(job, *([calls] if is_parallel else [[each] for each in calls]), "all is done")
    model.hold(f"{job}/3")
    task = client.tasks.submit(name, {"message": message}, user=job)
    model.wait_held(f"{job}/3")
    wait_until(
        lambda: sum(step.name == "langgraph result" for step in task.steps()) == 2, "two tool calls are recorded"
    )
    kill_worker_at(f"{job}/3")
    whole = task.result(timeout_s=2 * WAIT_S)
    assert sorted(whole) == sorted("<1><2><3>all is done")
    assert "".join(each for each in task.stream() if not isinstance(each, Retraction)) == whole
    assert {place: count for place, count in model.visits(job).items() if count != 1} == {"3": 2}
    assert client.tasks.submit("langgraph_invoke", {"message": "hi"}, user=job).result(timeout_s=WAIT_S) == ["2: hi"]


@pytest.mark.parametrize("is_moved", [False, pytest.param(True, marks=pytest.mark.campaign)])
def test_five_approvals_out_of_five(cluster: LocalCluster, model: ScriptedModel, is_moved: bool) -> None:
    """If `is_moved`, the task's worker is killed right after each question."""
    client, job = cluster.client(), unique_name("job")
    message = script(job, *([call("pay", place=f"{job}/{number}")] for number in range(5)), "paid")
    task, asked = client.tasks.submit("langgraph_invoke", {"message": message}, user=job), []
    for request in task.stream():
        asked.append(request["interrupt"]["pay"])
        if is_moved:
            cluster.kill(worker := task.get().attempts[-1].instance_id)
            cluster.start([worker])
            cluster.wait_ready()
        task.signal(request["signal"], True)
    assert asked == [f"{job}/{number}" for number in range(5)]
    assert task.result(timeout_s=WAIT_S) == [*(f"{place}: True" for place in asked), "paid"]
    assert set(model.visits(job).values()) == {1}


def test_concurrent_tasks_and_a_large_message_lose_no_history(cluster: LocalCluster) -> None:
    tasks, user = cluster.client().tasks, unique_name("ann")
    turns = [tasks.submit("langgraph_unordered", {"message": "hi"}, user=user) for _ in range(3)]
    assert sorted(each.result(timeout_s=WAIT_S) for each in turns) == ["1: hi", "2: hi", "3: hi"]
    for number, message in enumerate([random.Random(0).randbytes(600_000).hex(), "hi"], 4):
        reply = tasks.submit("langgraph_unordered", {"message": message}, user=user).result(timeout_s=WAIT_S)
        assert reply == f"{number}: {message}"


@pytest.mark.campaign
def test_200_turns_take_twice_the_storage_of_100(cluster: LocalCluster) -> None:
    client, user, words, sizes = cluster.client(), unique_name("ann"), random.Random(0), []
    for number in range(1, 201):
        message = words.randbytes(100).hex()
        task = client.tasks.submit("langgraph_invoke", {"message": message}, user=user)
        assert task.result(timeout_s=WAIT_S) == [f"{number}: {message}"]
        if number % 100 == 0:
            sizes.append((summary := client.users.show(user)).state_bytes + summary.blob_bytes)
    print(f"bytes after 100 and 200 turns: {sizes}")  # noqa: T201
    assert sizes[1] < 2.4 * sizes[0]
