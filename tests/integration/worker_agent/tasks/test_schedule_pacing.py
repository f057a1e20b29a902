"""Recurring runs that are due together, on a worker that starts almost none of them."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.tasks.owner.scheduler import VISITS_MAX

pytestmark = pytest.mark.full


def test_a_crowd_of_recurring_runs_waits_while_a_reminder_and_a_turn_pass(tmp_path: Path) -> None:
    """More of them wait than a worker visits at once."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, tasks=replace(config.tasks, recurring_per_s=0.001))

    with app_cluster(tmp_path, "tests.support.apps.schedules:app", workers=1, change=change) as cluster:
        client = cluster.client()
        created = [
            client.schedules.create("beat", "tick", user=f"user{number}", every_s=1) for number in range(VISITS_MAX + 5)
        ]
        last_due_ms = max(each.next_run_unix_ms or 0 for each in created)
        all_due = datetime.fromtimestamp(last_due_ms / 1_000 + 0.1, UTC)
        client.schedules.create("reminder", "tick", user="user7", at=all_due)
        wait_until(lambda: client.schedules.get("reminder", user="user7").last_run, "the reminder runs")
        assert client.tasks.submit("tick", user="ann").result(WAIT_S) == 1
        assert sorted(task.priority for task in client.tasks.list().tasks) == ["P2", "P2", "P5"]
