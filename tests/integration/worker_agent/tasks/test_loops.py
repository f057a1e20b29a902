"""A cron job that fans out, on a real cluster."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from coordinator.cli import main
from coordinator.client import ClusterClient
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]
USERS = [f"user{number}" for number in range(12)]
YEARLY = "0 0 1 1 *"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("loops"), "tests.support.apps.loops:app", masters=3) as running:
        yield running


def ctl(cluster: LocalCluster, *arguments: str) -> str:
    result = CliRunner().invoke(main.cli, ["--config", str(cluster.config_path), *arguments])
    return result.output + str(result.exception or "")


def apply(cluster: LocalCluster, job: str, task: str, schedule: str) -> str:
    spec = {"id": job, "schedule": schedule, "task": task, "fan_out": True, "priority": "medium"}
    (path := Path(cluster.directory, "jobs.json")).write_text(json.dumps({"jobs": [spec]}))
    return ctl(cluster, "cron", "apply", str(path))


def beats(client: ClusterClient, user: str) -> list[str]:
    entry = client.state.get(user, "beats")
    return json.loads(entry.value) if entry else []


def wait_for_beats(client: ClusterClient, users: list[str]) -> None:
    before = {user: len(beats(client, user)) for user in users}
    wait_until(lambda: all(len(beats(client, user)) > before[user] for user in users), "every user has run again")


def wait_for_ticks(client: ClusterClient, users: list[str]) -> None:
    def ticks(user: str) -> int:
        return int(entry.value) if (entry := client.state.get(user, "tick")) else 0

    before = {user: ticks(user) for user in users}
    wait_until(lambda: all(ticks(user) >= before[user] + 2 for user in users), "the users' own schedules run")


def wait_for_count(client: ClusterClient, job: str, count: int) -> None:
    def reasons() -> list[str]:
        return [each.reason for each in client.cron.history(job_id=job, latest=2).launches]

    wait_until(lambda: f"fans out to {count} users" in reasons(), f"the history shows {count} users")


def test_a_loop_without_its_task_is_reported(cluster: LocalCluster) -> None:
    """Its launches reach nobody, and the status names the task. A second job for the task is refused."""
    client = cluster.client()
    apply(cluster, "idle", "missing", YEARLY)
    wait_until(lambda: client.cron.list(job_id="idle").jobs[0].job.owner, "it has an owner")
    client.cron.trigger("idle")
    wait_for_count(client, "idle", 0)
    assert "fans out to 0" in ctl(cluster, "cron", "history", "idle")
    assert any("unknown tasks: missing;" in each for each in client.status().problems)
    assert "idle already fans out missing" in apply(cluster, "second", "missing", YEARLY)


def test_a_loop_follows_its_job_and_runs_once_for_each_time(cluster: LocalCluster) -> None:
    """Users enable it before the job exists. It is edited, paused and resumed, and a worker and the leader die.

    The users' own schedules also outlast the split and the failovers.
    """
    client = cluster.client()
    assert client.tasks.submit("tick", user="outsider").result(WAIT_S) == 1  # A task of the included app.
    assert "no job runs it" in ctl(cluster, "schedules", "enable-loop", "beat", "--user", USERS[0])
    client.tasks.submit("enable", user=USERS[1]).result(WAIT_S)
    apply(cluster, "job", "beat", YEARLY)
    for user in USERS[2:]:
        client.schedules.enable_loop("beat", user=user)
    apply(cluster, "job", "beat", "@every 2s")
    wait_for_beats(client, USERS)
    wait_for_count(client, "job", 12)

    suspended, erased, disabled, *users = USERS
    client.users.suspend(suspended)
    client.users.erase(erased)
    client.schedules.delete("beat", user=disabled)
    wait_for_count(client, "job", 9)

    def is_stopped(user: str) -> bool:
        schedule = client.schedules.get("beat", user=user)
        return not schedule.next_run_unix_ms and bool(schedule.last_run and schedule.last_run.finished_unix_ms)

    client.cron.set_paused("job", True)
    wait_until(lambda: all(map(is_stopped, users)), "the pause has reached every user")
    stopped = {user: beats(client, user) for user in USERS}
    client.schedules.create("clock", "tick", user="outsider", every_s=1)
    wait_until(lambda: (entry := client.state.get("outsider", "tick")) and int(entry.value) > 4, "an interval passes")
    assert {user: beats(client, user) for user in USERS} == stopped
    client.cron.set_paused("job", False)
    wait_for_beats(client, users)

    for user in users:
        client.schedules.create("clock", "tick", user=user, every_s=1)
    client.shards.split(client.state.describe_user(users[0]).shard_id)
    wait_for_beats(client, users)
    wait_for_ticks(client, users)
    for victim in (client.cron.list(job_id="job").jobs[0].job.owner, cluster.wait_leader()):
        cluster.kill(victim)
        wait_for_beats(client, users)
        wait_for_ticks(client, users)
    client.users.resume(suspended)
    wait_for_count(client, "job", 10)

    assert (beats(client, erased), beats(client, disabled), beats(client, "outsider")) == ([], stopped[disabled], [])
    for user in users:
        # A second run for one time would be submitted before the user's next time.
        schedule, by_time = client.schedules.get("beat", user=user), defaultdict[int, list[str]](list)
        assert schedule.next_run_unix_ms
        ran = beats(client, user)
        for task in client.tasks.list(user=user, name="beat").tasks:
            assert task.priority == "P4"
            by_time[(task.submitted_unix_ms - schedule.next_run_unix_ms) // 2000].append(task.id)
        assert {len(each) for each in by_time.values()} == {1}
        assert len(set(ran)) == len(ran) >= 5
