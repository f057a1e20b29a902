"""A deployment moves tasks to another pool while two clients submit the same keys."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, QueueFull
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign

APP = """
import asyncio
from worker_agent import App, Context

app = App()

@app.task(pool="{pool}")
async def note(ctx: Context, key: int) -> None:
    await ctx.state.append("keys", key)

@app.task(pool="{pool}", serial=True)
async def chat(ctx: Context, blocks: bool, sleeps: bool = False) -> None:
    if sleeps:
        await ctx.wait_for("wake")
    if blocks:
        await asyncio.Event().wait()
"""


def test_each_key_runs_once_and_no_turn_overtakes(tmp_path: Path) -> None:
    (module := tmp_path / "moving.py").write_text(APP.format(pool="first"))
    with app_cluster(tmp_path, "moving:app", workers=3) as cluster, ThreadPoolExecutor() as threads:
        clients, is_over, ids = [cluster.client(), cluster.client()], threading.Event(), list[str]()
        client = clients[0]
        turn = client.tasks.submit("chat", {"blocks": True}, user="bob", attempts_max=10)
        sleeper = client.tasks.submit("chat", {"blocks": False, "sleeps": True}, user="cat", attempts_max=10)

        def submit(key: int, through: ClusterClient) -> str:
            call = partial(through.tasks.submit, "note", {"key": key}, user="ann", idempotency_key=str(key))
            handle = wait_until(call, "it is accepted")
            handle.result(WAIT_S)
            return handle.id

        def submit_pairs() -> None:
            for key in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
                (task_id,) = set(threads.map(partial(submit, key), clients))
                ids.append(task_id)

        job = threads.submit(submit_pairs)
        try:
            wait_until(lambda: ids or job.done(), "a task has run in the first pool")
            module.write_text(APP.format(pool="second"))
            cluster.restart(cluster.worker_ids[0])
            wait_until(lambda: job.done() or ids[-1].startswith("second."), "a task has run in the second pool")
        finally:
            is_over.set()
        job.result()
        assert submit(0, cluster.client()) == ids[0]
        stored = [int(value) for page in client.state.pages("ann", "keys") for value in page.values]
        assert stored == list(range(len(ids)))

        with pytest.raises(QueueFull, match="earlier chat tasks in pool first"):
            client.tasks.submit("chat", {"blocks": False}, user="bob")
        turn.cancel()
        turn.wait(WAIT_S)
        client.tasks.submit("chat", {"blocks": False}, user="bob").result(WAIT_S)

        # A task that wakes in the old pool waits for the turn that the new pool runs.
        submit_turn = partial(client.tasks.submit, "chat", {"blocks": True}, user="cat")
        turn = wait_until(submit_turn, "the sleeper has left its line")
        wait_until(lambda: turn.get().started_unix_ms, "the new pool runs a turn")
        sleeper.signal("wake", True)
        wait_until(
            lambda: any("in pool second must finish" in each.error for each in sleeper.get().attempts),
            "the woken task has given way",
        )
        turn.cancel()
        sleeper.result(WAIT_S)
