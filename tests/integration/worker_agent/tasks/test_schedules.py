"""Schedules and delayed children on a real cluster, whose only instance is stateless and so needs grants."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from click.testing import CliRunner

from coordinator.apps.dev.quickstart import with_cross_user_instances
from coordinator.cli import main
from coordinator.client import (
    ClusterClient,
    InvalidArguments,
    Refused,
    Schedule,
    TaskFailed,
    TaskNotFound,
    TooManySchedules,
    UnknownTask,
    mint_user_token,
)
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.keys import SCHEDULES_MAX
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]
APP = "tests.support.apps.schedules:app"
YEARLY = {"cron": "0 0 1 1 *"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        config = with_cross_user_instances(config, ["default"])
        holder, instance = config.workers
        workers = replace(holder, app=""), replace(instance, stateless=True)
        return replace(config, placement=replace(config.placement, replicas=1), workers=workers)

    directory = tmp_path_factory.mktemp("schedules")
    with app_cluster(directory, APP, change=change) as running:
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def run(client: ClusterClient, task: str, for_user: str, **arguments: Any) -> Any:
    return client.tasks.submit(task, arguments, user=for_user).result(WAIT_S)


def count(client: ClusterClient, user: str, label: str = "tick") -> int:
    entry = client.state.get(user, label)
    return int(entry.value) if entry else 0


def wait_for_run(client: ClusterClient, user: str, name: str, state: str) -> Schedule:
    def find() -> Schedule | None:
        found = client.schedules.get(name, user=user)
        return found if found.last_run and found.last_run.state == state else None

    return wait_until(find, f"the last run is {state}")


def test_a_turn_starts_and_stops_a_schedule(client: ClusterClient) -> None:
    """A blocking handler's changes are visible with its result."""
    assert run(client, "plan", "ann", names=["beat"], options={"every_s": 1}) == ""
    assert [each.name for each in client.schedules.list(user="ann")] == ["beat"]
    wait_until(lambda: count(client, "ann") >= 2, "it has run twice")
    run(client, "plan", "ann", names=["beat"])
    assert client.schedules.list(user="ann") == []


def test_a_failed_turn_leaves_no_reminder_and_no_schedule(client: ClusterClient) -> None:
    """The id of a successful turn's reminder can be used at once, also for another user or without one."""
    failed = client.tasks.submit("remind", {"delay_s": 0.01, "fails": True}, user="bob")
    output = failed.stream(WAIT_S)
    task_id = next(output)
    with pytest.raises(TaskFailed):
        next(output)
    for user in ("bob", ""):
        client.tasks.handle(run(client, "remind", user, delay_s=0.2, user="bob")).result(WAIT_S)
    assert count(client, "bob", "reminder") == 2
    assert client.schedules.list(user="bob") == []
    with pytest.raises(TaskNotFound):
        client.tasks.handle(task_id).get()


def test_a_dead_run_is_not_redriven_beside_a_newer_one(client: ClusterClient) -> None:
    """The refusal changes nothing, and the redriven task becomes the schedule's last run."""
    client.schedules.create("job", "broken", user="rita", at=datetime.now(UTC))
    dead = wait_for_run(client, "rita", "job", "failed").last_run
    client.schedules.create("job", "hold", user="rita", at=datetime.now(UTC))
    newer = wait_for_run(client, "rita", "job", "unfinished").last_run
    assert dead is not None
    assert newer is not None
    with pytest.raises(Refused, match="schedule 'job' of user 'rita' has an unfinished run"):
        client.queues.redrive([dead.task_id])
    client.tasks.handle(newer.task_id).cancel()
    wait_for_run(client, "rita", "job", "cancelled")
    assert client.queues.redrive([dead.task_id]) == 1
    redriven = wait_for_run(client, "rita", "job", "failed").last_run
    assert redriven is not None
    assert (redriven.task_id, len(client.tasks.handle(dead.task_id).get().attempts)) == (dead.task_id, 2)


def test_bad_input_is_refused_at_the_call(client: ClusterClient) -> None:
    """Clients and handlers get the same errors, and can still replace a schedule at the limit."""
    with pytest.raises(UnknownTask):
        client.schedules.create("x", "missing", user="eve", every_s=60)
    with pytest.raises(InvalidArguments):
        client.schedules.create("x", "tick", {"label": 1}, user="eve", every_s=60)
    assert run(client, "plan", "eve", names=["x"], options={"cron": "61 * * * *"}) == "InvalidSchedule"
    assert client.tasks.submit("plan", {"names": ["x"], "task": "no", "options": YEARLY}, user="eve").result() == (
        "UnknownTask"
    )
    assert client.schedules.list(user="eve") == []
    names = [str(number) for number in range(SCHEDULES_MAX + 1)]
    assert run(client, "plan", "eve", names=names, options=YEARLY) == "TooManySchedules"
    with pytest.raises(TooManySchedules):
        client.schedules.create("x", "tick", user="eve", every_s=60)
    client.schedules.create("0", "tick", user="eve", cron="@yearly")
    assert client.schedules.delete(user="eve", all=True) == SCHEDULES_MAX


def test_runs_count_against_the_submission_quota(client: ClusterClient) -> None:
    """The refusal shows as the last error."""
    client.quotas.set("user", "ida", limits={"submissions_per_min": 0.1, "submissions_burst": 1})
    client.schedules.create("beat", "tick", user="ida", every_s=1)
    wait_until(lambda: "QuotaExceeded" in client.schedules.get("beat", user="ida").last_error, "a run is refused")
    assert client.schedules.delete("beat", user="ida") == 1


def test_the_commands_show_the_last_error_and_pause(cluster: LocalCluster, client: ClusterClient) -> None:
    """A pause outlasts a turn's replacement."""

    def clusterctl(command: str, status: int = 0) -> str:
        arguments = ["--config", str(cluster.config_path), "schedules", *command.split(), "--user", "fay"]
        result = CliRunner().invoke(main.cli, arguments)
        assert result.exit_code == status, result.output
        return result.output

    clusterctl("create job broken --every 1s")
    wait_for_run(client, "fay", "job", "failed")
    assert "it is broken" in clusterctl("show job")
    clusterctl("pause job")
    run(client, "plan", "fay", names=["job"], options={"every_s": 1})
    assert "paused" in clusterctl("list")
    assert json.loads(clusterctl("show job -o json"))["task"] == "tick"
    clusterctl("resume --all")
    wait_until(lambda: count(client, "fay"), "it runs again")
    clusterctl("delete job")
    assert "no schedule" in clusterctl("delete job", 1)


async def test_a_token_stays_within_its_scope(cluster: LocalCluster, client: ClusterClient) -> None:
    """Its schedules, and those of its tasks, inherit its class limit. That does not let it raise a recurring run."""
    service = client.tokens.create("web")
    client.schedules.create("secret", "broken", user="gus", cron="@yearly")
    token = mint_user_token(service, "gus", tasks=["tick", "plan"], priority_max="P4", allow_schedules=True)
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(f"http://{gateway_address(cluster, 'w2')}", headers=headers) as http:

        async def call(request: str, status: int = 200, body: object = None) -> Any:
            method, url = request.split()
            async with http.request(method, url, json=body) as response:
                assert response.status == status, await response.text()
                return await response.json()

        for query in ("task=broken", "task=tick&user=ann", "task=tick&priority=P0", "task=tick&priority=P4"):
            await call(f"PUT /v1/schedules/a?every_s=60&{query}", 403)
        for query in ("every_s=-1", "cron=x", "", "every_s=5&cron=@daily", "at=2030-01-01T00:00"):
            await call(f"PUT /v1/schedules/a?task=tick&{query}", 400)
        await call("PUT /v1/schedules/secret?task=tick&every_s=60", 403)
        await call("GET /v1/schedules/secret", 404)
        await call("POST /v1/schedules/secret/pause", 404)
        await call("GET /v1/schedules?user=ann", 403)
        await call("PUT /v1/schedules/a?task=tick&at=2020-01-01T00:00Z", body={"label": "web"})
        turn = {"names": ["b"], "options": {"every_s": 1, "priority": "P0"}}
        assert (await call("POST /v1/tasks/plan?wait_s=30", body=turn))["result"] == "Forbidden"
        await call("POST /v1/tasks/plan?wait_s=30", body=turn | {"options": {"every_s": 1}})
        for name, priority in ("a", "P4"), ("b", "P5"):  # Only the second recurs.
            last_run = wait_for_run(client, "gus", name, "succeeded").last_run
            assert last_run
            assert (await call(f"GET /v1/tasks/{last_run.task_id}"))["priority"] == priority
        assert [each["name"] for each in (await call("GET /v1/schedules"))["schedules"]] == ["a", "b"]
        assert "/v1/schedules/{name}" in (await call("GET /v1/openapi.json"))["paths"]
        assert await call("DELETE /v1/schedules") == {"count": 2}
    assert [each.name for each in client.schedules.list(user="gus")] == ["secret"]


@pytest.mark.full
async def test_a_users_token_creates_no_work_for_later(cluster: LocalCluster, client: ClusterClient) -> None:
    """Its handlers may, and it can stop what they have started."""
    service = client.tokens.create("sign-up")
    async with aiohttp.ClientSession(f"http://{gateway_address(cluster, 'w2')}") as http:

        async def call(token: str, request: str, status: int = 200, body: object = None) -> Any:
            method, url = request.split()
            async with http.request(method, url, json=body, headers={"Authorization": f"Bearer {token}"}) as response:
                assert response.status == status, await response.text()
                return await response.json()

        stranger = (await call(service, "POST /v1/tokens?user=hal"))["token"]
        await call(stranger, "POST /v1/tasks/plan?wait_s=30", body={"names": ["b"], "options": {"every_s": 3600}})
        assert await call(stranger, "POST /v1/schedules/b/pause") == {"count": 1}
        for_later = {
            "PUT /v1/schedules/a?task=tick&every_s=3600": 200,
            "POST /v1/schedules/b/resume": 200,
            "POST /v1/tasks/tick?delay_s=3600": 202,
            "POST /v1/tasks/tick?deadline_s=1000000": 202,
        }
        planner = (await call(service, "POST /v1/tokens?user=hal&allow_schedules=true"))["token"]
        for request, status in for_later.items():
            assert "allow_schedules" in (await call(stranger, request, 403))["message"]
            await call(planner, request, status)
        await call(client.tokens.create("hals", user="hal"), "POST /v1/tokens?user=hal&allow_schedules=true", 403)
        assert await call(stranger, "DELETE /v1/schedules") == {"count": 2}


@pytest.mark.campaign
def test_a_restored_schedule_runs_once(tmp_path: Path) -> None:
    """Its time passes while the cluster is gone. A reminder comes back too."""
    with app_cluster(tmp_path / "cluster", APP, workers=1, stop_grace_s=0.1) as cluster:
        command, file = ["--config", str(cluster.config_path)], str(tmp_path / "backup")
        cluster.client().schedules.create("once", "tick", user="ann", at=datetime.now(UTC) + timedelta(seconds=5))
        run(cluster.client(), "remind", "ann", delay_s=5)
        assert main.run([*command, "backup", "create", file]) == 0
        for daemon_id in ("w1", "m1"):
            cluster.kill(daemon_id)
        shutil.rmtree(cluster.directory / "data")
        assert main.run([*command, "restore", "masters", file, "--all", "--user-state"]) == 0
        cluster.start()
        cluster.wait_leader()
        assert main.run([*command, "restore", "shards", file]) == 0
        assert main.run([*command, "resume"]) == 0
        wait_until(lambda: count(cluster.client(), "ann") and count(cluster.client(), "ann", "reminder"), "both run")
        assert wait_for_run(cluster.client(), "ann", "once", "succeeded").state == "finished"
        assert count(cluster.client(), "ann") == count(cluster.client(), "ann", "reminder") == 1
