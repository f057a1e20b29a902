"""A reminder comes due while its task does not accept it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, start_all
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

APP = """
from worker_agent import App

app = App()

@app.task(pool="reminders")
async def remind(text: str) -> str:
    return text
"""


def quick_alerts(config: ClusterConfig) -> ClusterConfig:
    return replace(config, alerts=replace(config.alerts, interval_s=0.5))


def test_it_shows_in_the_status_and_runs_after_the_edit_is_undone(tmp_path: Path) -> None:
    """The task gains a required parameter, without a deployment that could warn of it."""
    source = tmp_path / "reminders.py"
    source.write_text(APP)
    with app_cluster(tmp_path, "reminders:app", workers=1, change=quick_alerts, stop_grace_s=0.1) as cluster:
        client = cluster.client()

        def restart(*, is_edited: bool) -> None:
            cluster.kill(cluster.worker_ids[0])
            source.write_text(APP.replace("text: str", "text: str, urgency: int") if is_edited else APP)
            start_all(cluster)
            wait_until(
                lambda: ("urgency" in client.tasks.catalog().tasks["remind"].arguments_schema) == is_edited,
                "the catalog has the new code",
            )

        past = datetime(2000, 1, 1, tzinfo=UTC)
        client.schedules.create("tea", "remind", {"text": "tea"}, user="ann", at=past, paused=True)
        restart(is_edited=True)
        client.schedules.resume("tea", user="ann")
        wait_until(lambda: "alert tasks_unstartable" in str(client.status().problems), "the status warns")
        last_run = client.schedules.get("tea", user="ann").last_run
        assert last_run is not None
        assert last_run.task_id in clusterctl(cluster, "queues dead")

        restart(is_edited=False)
        clusterctl(cluster, f"queues redrive {last_run.task_id}")
        assert client.tasks.handle(last_run.task_id).result() == "tea"
        wait_until(lambda: "alert tasks_unstartable" not in str(client.status().problems), "the warning ends")
