"""Waits, taken messages, large values, pipelines and erasure together, across a split."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.cli.main import run
from coordinator.client import InvalidRequest
from coordinator.common.model.keys import GENERATION_KEY
from tests.integration.coordinator.fleet.scaling.test_autoscaling import FAST, start_pool
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

SECRET, LARGE = "needle", "x" * (1 << 20)


@pytest.mark.campaign
def test_an_erasure_beside_waiting_turns(tmp_path: Path) -> None:
    """No live row on any primary has the erased user's text, and the other users' turns continue."""
    with app_cluster(tmp_path / "cluster", "tests.support.apps.erasure:app") as cluster:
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
            rows = client.internal.send_state(ScanRequest(user=user, include_hidden=True)).items
            assert [row.key for row in rows] == [GENERATION_KEY]
            assert not client.users.show(user).exists
        for shard in client.shards.list().shards:
            assert not any(
                SECRET.encode() in each.SerializeToString() for each in client.internal.export_shard(shard.lo)
            )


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
    """The new code continues it in the new pool."""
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
        assert run([*command, "restore", "masters", backup, "--all", "--user-state"]) == 0
        cluster.start()
        cluster.wait_leader()
        assert run([*command, "restore", "shards", backup]) == 0
        assert run([*command, "resume"]) == 0
        task = cluster.client(timeout_s=WAIT_S).tasks.handle(task.id)
        task.signal("go")
        assert task.result(WAIT_S) == ["first", True, "new"]


MOVING = """
import asyncio, pathlib
from worker_agent import App, Context
app = App()

@app.task(pool={pool!r}, cross_user=True)
async def approve(ctx: Context) -> str:
    await ctx.wait_for("go")
    return {pool!r}

@app.task(pool={pool!r})
async def count(ctx: Context, label: str) -> str:
    await ctx.state.append("runs", label)
    return {pool!r}

@app.task
async def parent(ctx: Context, marker: str) -> list:
    child = await ctx.submit("count", {{"label": "child"}})
    delayed = await ctx.submit("count", {{"label": "delayed"}}, delay_s=0.1)
    pathlib.Path(marker + ".started").touch()
    while not pathlib.Path(marker).exists():
        await asyncio.sleep(0.05)
    await ctx.sleep(0.01)
    return [await ctx.result(each) for each in (child, delayed)]
"""


@pytest.mark.campaign
@pytest.mark.parametrize("is_restarted", [True, False])
def test_nothing_runs_twice_or_is_stranded_when_a_task_moves(tmp_path: Path, is_restarted: bool) -> None:
    """The old pool disappears. The parent is either retried, or commits its delayed child after the move."""
    (module := tmp_path / "moving.py").write_text(MOVING.format(pool="old"))
    with app_cluster(tmp_path, "moving:app", stop_grace_s=0.1) as cluster:
        client, stale = cluster.client(timeout_s=WAIT_S), cluster.client(timeout_s=WAIT_S)
        keyed = stale.tasks.submit("count", {"label": "keyed"}, user="ann", idempotency_key="k")
        waiting = client.tasks.submit("approve", user="ann")
        parent = client.tasks.submit("parent", {"marker": str(marker := tmp_path / "marker")}, user="ann")
        wait_until(lambda: waiting.get().wait.signals and (tmp_path / "marker.started").exists(), "the tasks wait")
        wait_until(lambda: len(client.state.tail("ann", "runs", 9)) == 2, "two tasks have run")
        module.write_text(MOVING.format(pool="newer"))

        def deploy(worker_id: str) -> None:
            cluster.stop([worker_id])
            cluster.start([worker_id])
            wait_until(
                lambda: "newer" in client.tasks.catalog().instances.get(worker_id, records.AppInstance()).slots,
                "it has registered",
            )
            cluster.wait_ready()

        holder = parent.get().attempts[-1].instance_id
        deploy(next(each for each in cluster.worker_ids if each != holder))
        if not is_restarted:
            marker.touch()
            parent.wait(WAIT_S)
        deploy(holder)
        marker.touch()

        assert parent.result(WAIT_S) == ["old", "newer"]
        again = client.tasks.submit("count", {"label": "keyed"}, user="ann", idempotency_key="k")
        assert (again.id, again.is_duplicate) == (keyed.id, True)
        assert stale.tasks.submit("count", {"label": "late"}, user="ann").result(WAIT_S) == "newer"
        assert sorted(client.state.tail("ann", "runs", 9)) == [b'"child"', b'"delayed"', b'"keyed"', b'"late"']
        waiting.signal("go")
        assert waiting.result(WAIT_S) == "newer"


@pytest.mark.behaviour
@pytest.mark.campaign
def test_waits_and_schedules_start_an_empty_pool(tmp_path: Path) -> None:
    """A waiting task is not demand. A signal, the end of a sleep and a due schedule are."""
    with start_pool(tmp_path, replace(FAST, instances_min=0, instances_max=1)) as pool:
        client = pool.client
        wait_until(lambda: "nap" in client.tasks.catalog().tasks, "the app is registered")
        task = client.tasks.submit("nap", {"sleep_s": 25}, user="ann")
        wait_until(lambda: task.get().wait.signals, "the task waits")
        pool.wait_size(0)
        task.signal("go")
        wait_until(lambda: task.get().wait.until_unix_ms, "the task sleeps")
        pool.wait_size(0)
        task.result(2 * WAIT_S)
        pool.wait_size(0)
        client.schedules.create("beat", "hold", {"until": str(tmp_path)}, user="ann", every_s=5)
        wait_until(lambda: client.tasks.list(name="hold", states=["succeeded"]).tasks, "the schedule has run")


@pytest.mark.campaign
def test_waits_and_schedules_survive_shard_moves_and_are_erased_after_a_restore(tmp_path: Path) -> None:
    """A user who was erased before the backup stays erased, and can start again."""
    with app_cluster(tmp_path, "tests.support.apps.erasure:app", workers=3) as cluster:
        client = cluster.client(timeout_s=WAIT_S)
        command, backup = ["--config", str(cluster.config_path)], str(tmp_path / "backup")
        texts = {"kept": "kept", "early": SECRET, "late": SECRET}
        waiting = {user: client.tasks.submit("wait", {"text": text}, user=user) for user, text in texts.items()}
        woken = client.tasks.submit("wait", {"text": "woken"}, user="woken")
        for user, text in texts.items():
            client.schedules.create("beat", "remember", {"text": text}, user=user, every_s=1)
        wait_until(lambda: all(each.get().wait.signals for each in [woken, *waiting.values()]), "the tasks wait")

        def wait_for_beat(user: str) -> None:
            before = len(client.state.tail(user, "history", 1000))
            wait_until(lambda: len(client.state.tail(user, "history", 1000)) > before + 1, f"{user} has a heartbeat")

        def move_shards_off(worker_id: str) -> None:
            client.nodes.drain(worker_id)
            wait_until(
                lambda: all(worker_id not in each.in_sync for each in client.shards.list().shards), "it is empty"
            )
            client.nodes.undrain(worker_id)

        for worker_id in cluster.worker_ids:
            move_shards_off(worker_id)
        woken.signal("never")
        woken.result(WAIT_S)
        wait_for_beat("kept")
        client.users.erase("early")

        assert run([*command, "backup", "create", backup]) == 0
        for daemon_id in (*cluster.worker_ids, "m1"):
            cluster.kill(daemon_id)
        shutil.rmtree(cluster.directory / "data")
        assert run([*command, "restore", "masters", backup, "--all", "--user-state"]) == 0
        cluster.start()
        cluster.wait_leader()
        assert run([*command, "restore", "shards", backup]) == 0
        assert run([*command, "resume"]) == 0
        client = cluster.client(timeout_s=WAIT_S)
        wait_for_beat("late")
        client.users.erase("late")
        wait_for_beat("kept")
        (task := client.tasks.handle(waiting["kept"].id)).signal("never")
        task.result(WAIT_S)
        for shard in client.shards.list().shards:
            assert not any(
                SECRET.encode() in each.SerializeToString() for each in client.internal.export_shard(shard.lo)
            )
        for user in ("early", "late"):
            assert not client.users.show(user).exists
            assert client.tasks.submit("remember", {"text": "new"}, user=user).result(WAIT_S) == [[], None]
