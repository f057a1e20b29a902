"""A deployment moves tasks to another pool."""

from pathlib import Path

import pytest

from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = """
import asyncio
from worker_agent import App, Context

app = App()

@app.task(pool="{pool}", serial=True)
async def chat(ctx: Context, label: str) -> str:
    if label == "sleeper":
        await ctx.wait_for("wake")
    if label == "running" and "{pool}" == "first":
        await asyncio.Event().wait()
    await ctx.state.append("history", label)
    return "{pool}"
"""


def test_unfinished_tasks_follow_their_name(tmp_path: Path) -> None:
    """The old pool disappears. Ids, idempotency keys and the user's order stay as they were."""
    (module := tmp_path / "moving.py").write_text(APP.format(pool="first"))
    with app_cluster(tmp_path, "moving:app", workers=1, stop_grace_s=0.1) as cluster:
        client, labels = cluster.client(), ["sleeper", "running", "queued"]
        handles = [client.tasks.submit("chat", {"label": each}, user="ann", idempotency_key=each) for each in labels]
        wait_until(lambda: handles[1].get().started_unix_ms, "the second turn runs")
        module.write_text(APP.format(pool="second"))
        cluster.restart("w1")
        wait_until(lambda: client.tasks.catalog().tasks["chat"].pool == "second", "the new code is registered")

        again = client.tasks.submit("chat", {"label": "queued"}, user="ann", idempotency_key="queued")
        assert (again.id, again.is_duplicate) == (handles[2].id, True)
        handles.append(client.tasks.submit("chat", {"label": "new"}, user="ann"))
        handles[0].signal("wake")
        assert [each.result(WAIT_S) for each in handles] == ["second"] * 4
        assert client.state.tail("ann", "history", 9) == [b'"running"', b'"queued"', b'"new"', b'"sleeper"']
