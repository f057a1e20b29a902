"""Pydantic AI and the OpenAI Agents SDK on a real cluster: killed workers, output, quotas and storage."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.client import ClusterClient, Retraction
from coordinator.dev.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import TOKENS, ScriptedModel, call, script
from tests.support.waiting import WAIT_S, wait_until

both = pytest.mark.parametrize("chat", ["pydantic_ai.chat", "openai_agents.chat"])


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def charged_tokens(client: ClusterClient, user: str) -> float:
    wait_until(lambda: not client.quotas.usage(user).open_reservations, "all reservations are settled")
    return client.quotas.usage(user).accounts[0].usage["tokens_per_day"]


def text_of(output: Iterable[Any]) -> str:
    """Return the text that a caller has after applying the retractions."""
    values: list[str] = []
    for each in output:
        if isinstance(each, Retraction):
            values = ["" if position in each.positions else value for position, value in enumerate(values)]
        else:
            values.append(each)
    return "".join(values)


@pytest.mark.full
@both
@pytest.mark.parametrize("is_parallel", [False, True], ids=["sequential", "parallel"])
def test_a_kill_in_the_third_tool_repeats_nothing_finished(
    client: ClusterClient, model: ScriptedModel, kill_worker_at: Callable[[str], None], chat: str, is_parallel: bool
) -> None:
    job = unique_name("job")
    calls = [call("work", place=f"{job}/{place}") for place in ("twin", "twin", "third")]
    replies = [calls] if is_parallel else [[each] for each in calls]
    model.hold(f"{job}/third")
    task = client.tasks.submit(chat, {"message": script(job, *replies, "all three done")}, user=job)
    wait_until(lambda: sum("work" in step.name for step in task.steps()) == 2, "two tools have finished")
    kill_worker_at(f"{job}/third")
    assert list(task.stream(WAIT_S)) == ["all ", "three ", "done"]
    model_calls = {f"model/{turn}": 1 for turn in range(len(replies) + 1)}
    assert model.visits(job) == {"twin": 2, "third": 2, **model_calls}
    assert client.tasks.submit(chat, {"message": "more"}, user=job).result(WAIT_S)["text"] == "2: more"


@pytest.mark.full
@both
def test_a_kill_in_a_streamed_reply_retracts_its_first_half(
    client: ClusterClient, model: ScriptedModel, kill_worker_at: Callable[[str], None], chat: str
) -> None:
    job = unique_name("job")
    model.hold(f"{job}/model/1")
    message = script(job, [call("work", place=f"{job}/work")], "a b c d e f")
    stream = client.tasks.submit(chat, {"message": message}, user=job).stream(WAIT_S)
    first = next(stream)
    model.process_ids[f"{job}/model/1"] = model.process_ids[f"{job}/work"]
    kill_worker_at(f"{job}/model/1")
    output = [first, *stream]
    assert sum(isinstance(each, Retraction) for each in output) == 1
    assert text_of(output) == "a b c d e f"
    assert model.visits(job) == {"model/0": 1, "work": 1, "model/1": 2}


@pytest.mark.full
@both
def test_a_replayed_turn_is_charged_once(client: ClusterClient, model: ScriptedModel, chat: str) -> None:
    job = unique_name("job")
    message = script(job, [call("work", place=f"{job}/busy")], [call("pay", place=f"{job}/pay")], "paid")
    task = client.tasks.submit(chat, {"message": message}, user=job)
    request = next(stream := task.stream(WAIT_S))
    assert client.tasks.submit(chat, {"message": "meanwhile"}, user=job).result(WAIT_S)["text"] == "1: meanwhile"
    wait_until(lambda: task.get().attempts[-1].finished_unix_ms, "the task has left memory")
    task.signal(request["signal"])
    assert list(stream) == ["paid"]
    assert len(task.get().attempts) == 3
    assert model.visits(job) == {"model/0": 1, "busy": 2, "model/1": 1, "pay": 1, "model/2": 1}
    assert charged_tokens(client, job) == 4 * TOKENS


def stored_bytes(client: ClusterClient, user: str) -> tuple[int, int]:
    """Return the size of a user's state, and that of the journals."""
    request, journals = ScanRequest(user=user, include_hidden=True, limit=1000), 0
    while True:
        page = client.state.send(request)
        journals += sum(item.ByteSize() for item in page.items)
        if not page.next_key:
            return client.state.describe_user(user).bytes, journals
        request.from_key = page.next_key


@pytest.mark.campaign
@pytest.mark.timeout(20 * WAIT_S)
@both
@pytest.mark.parametrize("has_approval", [False, True], ids=["plain", "approval"])
def test_storage_is_proportional_to_the_turns(
    client: ClusterClient, model: ScriptedModel, chat: str, has_approval: bool
) -> None:
    user, sizes = unique_name("ann"), []
    message = script(user, [call("pay", place=user)], "paid") if has_approval else "Hello, how are you today?"
    for _ in range(2):
        for _ in range(100):
            task = client.tasks.submit(chat, {"message": message}, user=user)
            for event in task.stream(WAIT_S):
                if isinstance(event, dict):
                    task.signal(event["signal"])
            model.requests.clear()
        sizes.append(stored_bytes(client, user))
    print(f"\n{chat}: bytes of state and of journals after 100 and 200 turns: {sizes}")  # noqa: T201
    assert all(1.9 < second / first < 2.1 for first, second in zip(*sizes, strict=True))
