"""The replicated task catalog."""

from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.api.v1.catalog_pb2 import AppInstance, RegisterApp, RegisterAppRequest
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import Refused
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.fleet.tasks.catalog import REGISTRATION_BYTES_MAX, build_catalog, job_problems
from coordinator.fleet.tasks.ownership import changed_pools, own_part, restoration
from coordinator.fleet.tasks.server import CatalogService
from tests.support.drivers.machine import MachineDriver

CHAT = {"name": "chat", "pool": "gpt"}
ADDED = {"name": "added", "pool": "gpt"}
VOICE = {"name": "voice", "stages": [{"task": "chat"}]}


def registration(**definitions: Any) -> RegisterApp:
    instance = AppInstance(id="w1", incarnation="1", app="agent:app", slots={"gpt": 10})
    return RegisterApp(app=RegisterAppRequest(instance=instance, **definitions))


@pytest.fixture
def driver() -> MachineDriver:
    driver = MachineDriver()
    driver.bootstrap()
    driver.add_worker("w1", weight=2)
    driver.accept(register_app=registration(tasks=[CHAT], pipelines=[VOICE]))
    return driver


def test_the_catalog_survives_a_snapshot(driver: MachineDriver) -> None:
    """All four tables are saved."""
    assert decode_snapshot(encode_snapshot(driver.state)) == driver.state


def test_a_repeated_registration_changes_nothing(driver: MachineDriver) -> None:
    """Every start of an instance registers."""
    transition = driver.accept(register_app=registration(tasks=[CHAT]))
    assert (transition.changes, transition.records) == ((), ())
    assert build_catalog(driver.state).pools == ["gpt"]


def test_the_latest_definition_wins(driver: MachineDriver) -> None:
    """A name can change its pool and its kind."""
    driver.accept(register_app=registration(tasks=[CHAT | {"pool": "new"}, {"name": "voice", "pool": "gpt"}]))
    catalog = build_catalog(driver.state)
    assert {name: task.pool for name, task in catalog.tasks.items()} == {"chat": "new", "voice": "gpt"}
    assert not catalog.pipelines


def test_an_instance_follows_its_worker_and_definitions_outlive_it(driver: MachineDriver) -> None:
    """Drain, restart and removal show in the catalog."""

    def status() -> tuple[bool, bool, float]:
        instance = build_catalog(driver.state).instances["w1"]
        return instance.is_alive, instance.is_draining, instance.weight

    assert status() == (True, False, 2)
    driver.accept(drain_node=command_pb2.DrainNode(node_id="w1"))
    assert status() == (True, True, 2)
    driver.add_worker("w1", incarnation="2")
    assert status() == (False, True, 1)
    driver.accept(leave_node=command_pb2.LeaveNode(node_id="w1"))
    driver.accept(remove_node=command_pb2.RemoveNode(node_id="w1"))
    catalog = build_catalog(driver.state)
    assert (list(catalog.instances), list(catalog.tasks)) == ([], ["chat"])


@pytest.mark.parametrize(
    ("change", "old_pool", "new_pool", "while_live", "once_gone"),
    [
        ({"description": "new"}, "gpt", "gpt", False, True),
        ({"description": "new"}, "gpt", "other", True, True),
        ({"description": "new"}, "other", "gpt", False, False),
        ({"pool": "empty"}, "gpt", "gpt", False, True),
    ],
)
def test_an_instance_restores_what_only_it_serves(
    driver: MachineDriver, change: dict[str, str], old_pool: str, new_pool: str, while_live: bool, once_gone: bool
) -> None:
    """A pool that has scaled to zero keeps its definitions, and two live versions do not take turns."""

    def register(worker: str, pool: str, task: Any) -> RegisterAppRequest:
        instance = AppInstance(id=worker, incarnation="1", slots={pool: 1})
        app = own_part(RegisterAppRequest(instance=instance, tasks=[task]), None, {})
        driver.accept(register_app=RegisterApp(app=app))
        return app

    driver.add_worker("w2")
    old, _ = register("w1", old_pool, CHAT), register("w2", new_pool, CHAT | change)
    assert bool(restoration(old, build_catalog(driver.state))) == while_live
    driver.accept(leave_node=command_pb2.LeaveNode(node_id="w2"))
    request = restoration(old, build_catalog(driver.state))
    assert bool(request) == once_gone
    if request:
        driver.accept(register_app=RegisterApp(app=request))
        catalog = build_catalog(driver.state)
        assert catalog.tasks["chat"] == old.tasks[0]
        assert not catalog.instances["w1"].orphaned_names


def deploy(driver: MachineDriver, worker: str, app: str = "agent:app", **definitions: Any) -> RegisterAppRequest:
    driver.add_worker(worker)
    instance = AppInstance(id=worker, incarnation="1", app=app, slots={"gpt": 1})
    request = own_part(RegisterAppRequest(instance=instance, **definitions), None, {})
    driver.accept(register_app=RegisterApp(app=request))
    return request


def names(driver: MachineDriver) -> set[str]:
    catalog = build_catalog(driver.state)
    return {*catalog.tasks, *catalog.pipelines}


@pytest.mark.parametrize(("app", "kept"), [("agent:app", set()), ("other:app", {"added", "chain"})])
def test_a_departed_version_takes_its_names_along(driver: MachineDriver, app: str, kept: set[str]) -> None:
    """They do not return when the pool scales to zero. Another app's names stay."""
    deploy(driver, "w1", tasks=[CHAT], pipelines=[VOICE])
    deploy(driver, "w2", app, tasks=[ADDED], pipelines=[{"name": "chain", "stages": [{"task": "added"}]}])
    driver.accept(drain_node={"node_id": "w2"})
    assert names(driver) == {"chat", "voice", "added", "chain"}
    for worker in ("w2", "w1"):
        driver.accept(leave_node={"node_id": worker})
        assert names(driver) == {"chat", "voice", *kept}
        driver.accept(remove_node={"node_id": worker})
        assert names(driver) == {"chat", "voice", *kept}


@pytest.mark.parametrize("pool", ["gpt", "new"])
def test_a_name_goes_when_the_last_worker_is_rolled_back(driver: MachineDriver, pool: str) -> None:
    """Even if its whole pool goes with it."""
    for worker in ("w1", "w2"):
        deploy(driver, worker, tasks=[CHAT, ADDED | {"pool": pool}])
    for worker in ("w1", "w2"):
        assert "added" in names(driver)
        deploy(driver, worker, tasks=[CHAT])
    assert "added" not in names(driver)


def test_an_added_stage_goes_once_its_pipeline_is_restored(driver: MachineDriver) -> None:
    """No pipeline ever lacks a stage."""
    old = deploy(driver, "w1", tasks=[CHAT], pipelines=[VOICE])
    deploy(driver, "w2", tasks=[CHAT, ADDED], pipelines=[{"name": "voice", "stages": [{"task": "added"}]}])
    driver.accept(leave_node={"node_id": "w2"})
    driver.accept(remove_node={"node_id": "w2"})
    assert "added" in names(driver)
    driver.accept(register_app=RegisterApp(app=restoration(old, build_catalog(driver.state))))
    assert names(driver) == {"chat", "voice"}


@pytest.mark.parametrize(
    "tasks", [[], [CHAT, ADDED], [CHAT, ADDED | {"pool": "new"}], [CHAT | {"pool": "new"}], [{**CHAT, "serial": True}]]
)
def test_every_kind_of_change_needs_the_health_checks(driver: MachineDriver, tasks: Any) -> None:
    """The same definitions need none."""
    deploy(driver, "w1", tasks=[CHAT])
    catalog = build_catalog(driver.state)
    assert changed_pools(registration(tasks=tasks).app, None, catalog) == ["gpt"]
    assert not changed_pools(registration(tasks=[CHAT]).app, None, catalog)


@pytest.mark.parametrize("peer", [None, "starting", "healthy", "degraded"])
async def test_a_failing_version_registers_only_if_its_peers_fail_too(driver: MachineDriver, peer: str | None) -> None:
    """After a failover, the peer has not reported, or is degraded although it passes its checks."""
    driver.add_worker("w2")
    master = mock.AsyncMock(config=ClusterConfig(), leader_id="m1", self_id="m1")
    master.read.return_value = driver.state
    master.heartbeat = lambda _: peer and NodeMetrics(health="degraded", health_checks={"dependencies": peer})
    request = RegisterAppRequest(instance=AppInstance(id="w2", incarnation="1"), unless_healthy_pools=["gpt"])
    with nullcontext() if peer == "degraded" else pytest.raises(Refused, match="fails a health check"):
        await CatalogService(master).RegisterApp(request, mock.Mock(auth_context=dict))
    assert master.submit.called == (peer == "degraded")


def test_a_second_process_cannot_displace_a_live_instance(driver: MachineDriver) -> None:
    """Its registration is accepted only once it holds the worker's session."""
    command = registration()
    command.app.instance.incarnation = "2"
    assert "another process" in driver.refuse(register_app=command).message
    driver.add_worker("w1", incarnation="2")
    driver.accept(register_app=command)


@pytest.mark.parametrize(
    ("definitions", "message"),
    [
        ({"tasks": [CHAT | {"name": "a b"}]}, "invalid name 'a b'"),
        ({"tasks": [CHAT | {"pool": ""}]}, "invalid pool ''"),
        ({"tasks": [CHAT, CHAT]}, "defined twice"),
        ({"tasks": [CHAT | {"priority": 99}]}, "invalid priority"),
        ({"tasks": [CHAT | {"timeout_s": float("nan")}]}, "invalid timeout_s"),
        ({"tasks": [CHAT | {"description": "x" * REGISTRATION_BYTES_MAX}]}, "shorten"),
        ({"pipelines": [{"name": "empty"}]}, "no stages"),
        ({"pipelines": [{"name": "other", "stages": [{"task": "absent"}]}]}, "needs 'absent' to be a task"),
    ],
)
def test_an_invalid_registration_is_refused(driver: MachineDriver, definitions: dict[str, Any], message: str) -> None:
    """The catalog is unchanged, and the error names the cause."""
    assert message in driver.refuse(register_app=registration(**definitions)).message


def test_a_critical_entrance_needs_a_gateway(driver: MachineDriver) -> None:
    """Otherwise a worker that may not list a gateway could list an entrance."""
    command = registration()
    command.app.instance.critical_address = "a:7551"
    assert "no gateway_address" in driver.refuse(register_app=command).message


@pytest.mark.parametrize("fan_out", [False, True])
def test_status_names_unknown_tasks_of_cron_jobs(driver: MachineDriver, fan_out: bool) -> None:
    """A typo shows before the job's first launch."""
    for name in ("chat", "voice", "chta"):
        spec = job_spec_to_proto(CronJobSpec(name, "@daily", task=name, fan_out=fan_out))
        driver.accept(apply_job=command_pb2.ApplyJob(spec=spec, source="api"))
    assert "unknown tasks: chta;" in "\n".join(job_problems(driver.state))
