"""Waits, taken messages, large values, pipelines and erasure together, on every backend and across a split."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.cli.main import run
from coordinator.client import InvalidRequest
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.features.tasks.settings import QueueSettings
from tests.support.app_cluster import app_cluster
from tests.support.servers.brokers import RabbitServer, RedisServer
from tests.support.waiting import WAIT_S, wait_until

SECRET, LARGE = "needle", "x" * (1 << 20)


@pytest.mark.campaign
def test_an_erasure_beside_waiting_turns(tmp_path: Path, redis: RedisServer, rabbitmq: RabbitServer) -> None:
    """No live row on any primary has the erased user's text, and the other users' turns continue."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, queues=QueueSettings(critical=redis.url, high=rabbitmq.url)))

    with app_cluster(tmp_path / "cluster", "tests.support.apps.erasure:app", change=change) as cluster:
        client = cluster.client(timeout_s=WAIT_S)
        turns = {
            user: [client.tasks.submit("converse", {"text": text}, user=user, priority=priority) for _ in range(2)]
            for priority in ("P1", "P2", "P4")
            for user, text in ((f"kept{priority}", LARGE), (f"gone{priority}", SECRET))
        }
        gone = [user for user in turns if user.startswith("gone")]
        waiting = [first for first, _ in turns.values()]
        waiting += [client.tasks.submit("stages", {"text": SECRET}, user=user, priority=user[-2:]) for user in gone]
        wait_until(lambda: all(each.get(load=False).wait.signals for each in waiting), "the tasks wait")
        client.state.append(gone[0], "history", SECRET.encode())
        with pytest.raises(InvalidRequest, match="holds a log"):
            _ = next(client.state.scan(gone[0])).value

        for shard in client.shards.list().shards:
            client.shards.split(shard.id)
        for user in gone:
            client.users.erase(user)
        for user in turns.keys() - gone:
            turns[user][0].signal("go")
            assert [each.result(WAIT_S) for each in turns[user]] == [[len(LARGE)] * 2] * 2

        for user in gone:
            rows = client.state.send(ScanRequest(user=user, include_hidden=True)).items
            assert [row.key for row in rows] == [GENERATION_KEY]
            assert not client.users.show(user).exists
        for shard in client.shards.list().shards:
            assert not any(SECRET.encode() in each.SerializeToString() for each in client.state.export_shard(shard.lo))


VERSION = """
from worker_agent import App, Context
app = App()

@app.task(pool={pool!r})
async def approve(ctx: Context) -> list:
    return [await ctx.step("draft", str, "first"), await ctx.wait_for("go"), {pool!r}]

@app.task
async def other() -> None: ...
"""


@pytest.mark.campaign
def test_a_wait_survives_a_restore_and_a_deployment_that_moves_its_task(tmp_path: Path) -> None:
    """The new code continues it in the old pool."""
    (module := tmp_path / "moving.py").write_text(VERSION.format(pool="default"))
    with app_cluster(tmp_path, "moving:app", workers=1) as cluster:
        command, backup = ["--config", str(cluster.config_path)], str(tmp_path / "backup")
        task = cluster.client().tasks.submit("approve", user="ann")
        wait_until(lambda: task.get().wait.signals, "the task waits")
        assert run([*command, "backup", "create", backup]) == 0
        for daemon_id in ("w1", "m1"):
            cluster.kill(daemon_id)
        shutil.rmtree(cluster.directory / "data")
        module.write_text(VERSION.format(pool="new"))
        assert run([*command, "restore", backup, "--all", "--user-state"]) == 0
        cluster.start()
        cluster.wait_leader()
        assert run([*command, "restore", backup, "--load"]) == 0
        task = cluster.client(timeout_s=WAIT_S).tasks.handle(task.id)
        task.signal("go")
        assert task.result(WAIT_S) == ["first", True, "new"]
