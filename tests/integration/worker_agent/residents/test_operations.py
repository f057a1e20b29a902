"""What operators see of resident programs, on real clusters."""

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.conversion import to_proto
from coordinator.api.records import ResidentInfo
from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.client import ClusterClient
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.sdk import LlmSettings, PriceSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskFailed
from coordinator.common.model.scope import Scope
from coordinator.common.tls.certificates import Role
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import certify, clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps.residents import MEMORY_MB, app
from tests.support.cluster import Cluster, unique_name
from tests.support.dashboard import Visitor
from tests.support.servers.scripted_model import scripted_model
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.tasks.gateway.openapi import openapi_document

pytestmark = [pytest.mark.behaviour, pytest.mark.full, pytest.mark.usefixtures("bubblewrap")]

APP = "tests.support.apps.residents:app"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            llm=replace(config.llm, prices=(PriceSettings(config.llm.model, 1_000, 1_000),)),
            alerts=replace(config.alerts, interval_s=1),
        )

    with pytest.MonkeyPatch.context() as patch, scripted_model() as model:
        for name, value in model.environment.items():
            patch.setenv(name, value)
        with app_cluster(tmp_path_factory.mktemp("residents"), APP, change=change) as running:
            yield running


def tell(client: ClusterClient, user: str, resident: str = "notes", **order: Any) -> Any:
    return client.tasks.submit("tell", {"order": order, "resident": resident}, user=user).result(timeout_s=WAIT_S)


def wait_state(client: ClusterClient, user: str, state: str, name: str = "notes", old_task: str = "") -> ResidentInfo:
    def find() -> ResidentInfo | None:
        found = client.residents.list(user=user, name=name).residents
        return next((each for each in found if each.state == state and each.task_id != old_task), None)

    return wait_until(find, f"{name} is {state}")


def wait_metrics(client: ClusterClient, **expected: float) -> None:
    def holds() -> bool:
        return expected.items() <= client.metrics.current("pool").get("default", {}).items()

    wait_until(holds, f"the metrics are {expected}")


def test_an_awake_resident_shows_its_usage_and_holds_no_slot(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    client.state.put(user, "model", json.dumps(LlmSettings().model).encode())
    tell(client, user, ask="hello")
    wait_until(lambda: client.residents.get("notes", user=user).tokens, "the model call is counted")
    first = wait_state(client, user, "idle")
    assert (first.reserved_bytes, first.cost_usd > 0) == (MEMORY_MB << 20, True)
    assert first.instance_id in cluster.worker_ids
    assert 0 < first.memory_bytes < first.reserved_bytes
    assert "of 100 MiB" in clusterctl(cluster, f"residents list --user {user}")
    assert "started" in clusterctl(cluster, f"residents logs {user} notes")
    wait_metrics(client, residents_awake=1, busy_slots=0, slot_utilization=0, demand=0, tasks_delayed=0, tasks_stuck=0)
    assert [each.running for each in client.pools.list()] == [0]

    clusterctl(cluster, f"residents restart {user} notes")
    second = wait_state(client, user, "idle", old_task=first.task_id)
    assert (second.tokens, second.cost_usd) == (first.tokens, first.cost_usd)
    assert f"user={user} is_routed=True name=notes" in clusterctl(cluster, "events audit -o json")

    clusterctl(cluster, f"tasks cancel {second.task_id}")
    assert wait_state(client, user, "asleep").wake_unix_ms == 0
    assert len(tell(client, user)["starts"]) == 2
    client.users.suspend(user)
    assert "suspended" in wait_state(client, user, "held").reason
    assert "suspended" in clusterctl(cluster, f"residents restart {user} notes", 1)


def test_a_sleeping_resident_shows_its_wake_time_and_last_log(cluster: LocalCluster) -> None:
    client, user, wake_s = cluster.client(), unique_name("ann"), round(time.time()) + 3_600
    tell(client, user, "other", sleep=wake_s)
    assert wait_state(client, user, "asleep", "other").wake_unix_ms == 1000 * wake_s
    assert "asleep, wakes in 5" in clusterctl(cluster, f"residents list --user {user}")
    assert "started" in clusterctl(cluster, f"residents logs {user} other")
    for command in ("logs", "restart"):
        assert "has never run" in clusterctl(cluster, f"residents {command} nobody other", 1)
    assert "no resident 'tell'" in clusterctl(cluster, f"residents restart {user} tell", 1)


def test_a_crashing_resident_is_reported_and_its_error_is_hidden_from_readers(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    client, user, secret = cluster.client(), unique_name("ann"), "cannot read my settings"
    client.secrets.set("key", "crash", user=user)
    with pytest.raises(TaskFailed):
        tell(client, user)
    failed = wait_state(client, user, "backing off")
    assert (secret in failed.error, failed.wake_unix_ms > 0) == (True, True)
    assert secret in clusterctl(cluster, f"residents logs {user} notes")
    problem = "a resident program keeps failing: resident notes"
    wait_until(lambda: any(problem in each for each in client.status().problems), "the status reports it")

    certify(cluster, tmp_path, Role.READER, "viewer")
    reader = f"--certificate-directory {tmp_path} residents"
    (tmp_path / "authority.crt").write_bytes((cluster.certificates / "authority.crt").read_bytes())
    (seen,) = json.loads(clusterctl(cluster, f"{reader} list --user {user} -o json"))["residents"]
    assert (seen["state"], seen["error"]) == ("backing off", "")
    for command in ("logs", "restart"):
        assert "reader" in clusterctl(cluster, f"{reader} {command} {user} notes", 1)
    with running_dashboard(cluster, 0) as address:
        viewer, operator = (
            Visitor(f"http://{address}").sign_in(client.tokens.create(role, role=role))
            for role in ("reader", "operator")
        )
        pages = [each.get(f"/residents?user={user}").text for each in (viewer, operator)]
        assert [("backing off" in each, secret in each) for each in pages] == [(True, False), (True, True)]
        assert ">notes<" not in operator.get("/tasks/new").text
        assert viewer.post("/actions/restart-resident", user=user, name="notes").status_code == 403
        assert operator.post("/actions/restart-resident", user=user, name="notes").ok
    again = wait_state(client, user, "backing off", old_task=failed.task_id)
    wait_until(lambda: client.tasks.handle(again.task_id).get().state == "failed", "it has failed again")

    client.secrets.delete("key", user=user)
    clusterctl(cluster, f"queues redrive {again.task_id}")
    assert again.task_id not in [each.id for each in client.queues.dead().tasks]
    tell(client, user)
    wait_metrics(client, residents_failing=0)


def test_a_resident_is_not_offered_for_submission(cluster: LocalCluster) -> None:
    assert "notes" not in clusterctl(cluster, "tasks catalog")
    assert "notes" not in clusterctl(cluster, "tasks submit unknown", 1)
    paths = openapi_document(to_proto(cluster.client().tasks.catalog()), Scope())["paths"]
    assert ("/v1/tasks/tell" in paths, "/v1/tasks/notes" in paths, "notes" in app.submittable()) == (True, False, False)


def test_exports_and_backups_have_the_checkpoints(cluster: LocalCluster, tmp_path: Path) -> None:
    client, user, copy = cluster.client(), unique_name("ann"), unique_name("copy")
    for name in ("notes", "other"):
        tell(client, user, name, say=name)
    assert client.users.export(user, tmp_path / "export").residents == 2
    client.users.import_(copy, tmp_path / "export")
    assert "notes, other" in clusterctl(cluster, f"users show {copy}")
    assert client.users.show(copy).exists
    assert [tell(client, copy, name)["messages"] for name in ("notes", "other")] == [["notes"], ["other"]]

    clusterctl(cluster, f"backup create {tmp_path / 'backup'}")

    def change(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=APP) for each in config.workers)
        return replace(config, placement=cluster.config.placement, workers=workers)

    with Cluster(tmp_path / "new", masters=1, workers=2, change=change) as new:
        clusterctl(new, f"restore masters {tmp_path / 'backup'} --all --user-state")
        new.start()
        new.wait_leader()
        clusterctl(new, f"restore shards {tmp_path / 'backup'}")
        clusterctl(new, "resume")
        wait_for_instances(new)
        assert tell(new.client(), user)["messages"] == ["notes"]


def test_lists_are_paged_and_a_failing_resident_outlasts_a_failover(cluster: LocalCluster) -> None:
    """It comes last among those that share the cluster, because it kills the workers."""
    client, users = cluster.client(), [unique_name("a/b") for _ in range(3)]
    for user in users:
        client.secrets.set("key", "crash", user=user)
    for task in [client.tasks.submit("tell", {"order": {}}, user=user) for user in users]:
        assert task.wait(WAIT_S).state == "failed"
    pages = [client.residents.list(limit=2)]
    while pages[-1].next:
        pages.append(client.residents.list(limit=2, after=pages[-1].next))
    listed = [(each.user, each.name) for page in pages for each in page.residents]
    assert listed == sorted((each.user, each.name) for each in client.residents.list().residents)
    assert {(user, "notes") for user in users} <= set(listed)

    client.users.erase(users[0])
    for worker_id in cluster.worker_ids:
        cluster.kill(worker_id)
    assert "did not answer" in clusterctl(cluster, "residents list", exit_code=1)
    wait_until(lambda: "residents_failing" not in client.metrics.current("pool").get("default", {}), "no metrics")
    cluster.start()
    wait_metrics(client, residents_failing=2)


@pytest.mark.parametrize(("room_mb", "size"), [(MEMORY_MB, 2), (MEMORY_MB - 1, 1)])
def test_the_autoscaler_follows_the_memory_of_residents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room_mb: int, size: int
) -> None:
    """Two residents that refuse to sleep get an instance each. Those that fit no instance get no further one."""
    pool = PoolScalingSettings("default", instances_min=0, window_s=1, scale_out_cooldown_s=1, scale_in_cooldown_s=3)

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=1, replicas=1),
            scaling=ScalingSettings((pool,)),
            provisioner=replace(config.provisioner, app=APP),
            sandbox=replace(config.sandbox, residents_bytes_max=room_mb << 20),
        )

    with Cluster(tmp_path, masters=1, workers=1, change=change) as cluster:
        monkeypatch.setenv("PYTHONPATH", str(ROOT))
        monkeypatch.setenv(CONFIG_VARIABLE, str(cluster.config_path))
        cluster.start()
        cluster.wait_ready()
        client, rounds = cluster.client(), set[int]()
        wait_until(lambda: "tell" in client.tasks.catalog().tasks, "the app is registered")
        tasks = [client.tasks.submit("tell", {"order": {"sleep": False}}, user=user) for user in ("ann", "bob")]
        if size == 1:
            wait_metrics(client, residents_waiting=2, queue_depth=0)
            assert "it needs 100 MiB" in wait_state(client, "ann", "waiting for memory").reason
            wait_until(lambda: client.metrics.current("pool")["default"].get("stalled_time"), "alerts see the wait")
        else:
            assert all(each.result(timeout_s=WAIT_S) for each in tasks)
            wait_metrics(client, residents_awake=2, resident_instances=2)

        def has_settled() -> bool:
            (status,) = client.scaling.status().pools
            assert status.desired == size
            rounds.add(status.decision.at_unix_ms)
            return len(rounds) > 2 * pool.scale_in_cooldown_s

        wait_until(has_settled, "the scale-in cooldown has passed twice")
