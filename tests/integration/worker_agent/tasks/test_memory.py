"""Logs on a real cluster, whose users may have 4 MiB."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, InvalidRequest, Refused, TaskFailed
from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.problems import own_problems
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, state=replace(config.state, user_bytes_max=4 << 20))

    with app_cluster(tmp_path_factory.mktemp("cluster"), "tests.support.apps.memory:app", change=change) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def history(client: ClusterClient, user: str) -> list[str]:
    return [json.loads(value) for page in client.state.pages(user, "history") for value in page.values]


def test_concurrent_tasks_lose_nothing_and_run_once(client: ClusterClient, tmp_path: Path) -> None:
    messages, calls = [f"m{number:02}" for number in range(40)], tmp_path / "calls"
    tasks = [client.tasks.submit("chat", {"message": each, "path": str(calls)}, user="ann") for each in messages]
    for task in tasks:
        task.result(WAIT_S)
    stored = history(client, "ann")
    assert (stored[::2], sorted(stored[::2])) == (stored[1::2], messages)
    assert sorted(Path(f"{calls}.runs").read_text().split()) == messages


def test_a_stored_list_becomes_a_log(client: ClusterClient, tmp_path: Path) -> None:
    client.state.put("old", "history", b'["a", "b", "c"]')
    with pytest.raises(InvalidRequest, match="holds a value"):
        client.state.tail("old", "history", 1)
    task = client.tasks.submit("chat", {"message": "d", "path": str(tmp_path / "calls")}, user="old")
    assert (task.result(WAIT_S), history(client, "old")) == (["b", "c"], list("abcdd"))
    with pytest.raises(InvalidRequest, match="holds a log"):
        client.state.get("old", "history")


def test_a_full_user_pays_once_and_recovers(client: ClusterClient, tmp_path: Path) -> None:
    """The user shows in the status. After a handler has trimmed the log, the failed task is replayed without a call."""
    message, calls = "x" * 100_000, tmp_path / "calls"
    client.state.append("full", "history", *[json.dumps(message).encode()] * 41)
    client.state.append("full", "history", json.dumps("x" * 90_000).encode())
    assert len(client.state.tail("full", "history", 99)) == 42
    with pytest.raises(Refused, match="user_bytes_max"):
        client.state.append("full", "history", message.encode())
    tasks = []
    for error in ("above the limit", "is full", "is full", "is full"):
        tasks.append(client.tasks.submit("chat", {"message": message, "path": str(calls)}, user="full"))
        with pytest.raises(TaskFailed, match=error):
            tasks[-1].result(WAIT_S)
    for error in ("above the limit", "is full"):  # Without a step, `quota.reserve` stops it.
        with pytest.raises(TaskFailed, match=error):
            client.tasks.submit("ask", {"message": message, "path": f"{calls}.ask"}, user="full").result(WAIT_S)
    assert Path(f"{calls}.ask").read_text() == "call\n"
    for waits in (False, True):  # Nothing can stop this call, but the task is not retried.
        arguments = {"message": message, "path": f"{calls}.{waits}", "waits": waits}
        with pytest.raises(TaskFailed, match="clusterctl state trim USER KEY --keep N"):
            client.tasks.submit("ask_directly", arguments, user="full").result(WAIT_S)
        assert Path(f"{calls}.{waits}").read_text() == "call\n"
    wait_until(lambda: "user 'full' has used 99%" in str(list(client.status().problems)), "the status names the user")
    assert client.tasks.submit("forget", {"keep": 2}, user="full").result(WAIT_S) == [42, 2, ["history"]]
    client.queues.redrive([tasks[0].id])
    tasks[0].result(WAIT_S)
    assert len(calls.read_text().splitlines()) == 1
    client.tasks.submit("chat", {"message": "hi", "path": str(calls)}, user="full").result(WAIT_S)
    wait_until(lambda: not own_problems(client), "the warning ends")


def test_the_command_line(cluster: LocalCluster) -> None:
    clusterctl(cluster, 'state append cid notes "a" "b" "c"')
    assert "not JSON" in clusterctl(cluster, "state append cid notes d", exit_code=2)
    assert "now has 2 entries" in clusterctl(cluster, "state trim cid notes --keep 2")
    shown = json.loads(clusterctl(cluster, "state log cid notes -n 1 -o json"))
    assert shown == {"key": "notes", "length": 2, "entries": [{"position": 2, "value": '"c"'}]}
    assert "2 of 2 entries" in clusterctl(cluster, "state log cid notes --from 0")
    assert "(log)" in clusterctl(cluster, "state scan cid")
    clusterctl(cluster, "users erase cid")
    assert "0 of 0 entries" in clusterctl(cluster, "state log cid notes")


def test_appends_apply_once_across_a_split_and_a_failover(
    cluster: LocalCluster, client: ClusterClient, tmp_path: Path
) -> None:
    messages, path = [f"m{number:03}" for number in range(120)], str(tmp_path / "calls")
    tasks = [client.tasks.submit("chat", {"message": each, "path": path}, user="bob") for each in messages[:40]]
    parent = client.state.describe_user("bob").shard_id
    client.shards.split(parent)
    wait_until(lambda: client.state.describe_user("bob").shard_id != parent, "the shard is split")
    cluster.wait_ready()
    tasks += [client.tasks.submit("chat", {"message": each, "path": path}, user="bob") for each in messages[40:]]
    shard_id = client.state.describe_user("bob").shard_id
    cluster.kill(next(shard.primary for shard in client.shards.list().shards if shard.id == shard_id))
    for task in tasks:
        task.result(2 * WAIT_S)
    assert sorted(history(client, "bob")) == sorted(messages * 2)
