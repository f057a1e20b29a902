"""The planner and its driver on the real state machine, in virtual time."""

from __future__ import annotations

import itertools
import queue
import random
import threading
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import ClusterConfig, SecuritySettings, WorkerSettings
from coordinator.common.model import NodeState
from coordinator.common.model.errors import OutcomeUnknown
from coordinator.common.runtime.threads import in_thread
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.features.auth.enrolment.machine import JOIN_TOKENS
from coordinator.fleet.scaling.provisioning.driver import Reconciler
from coordinator.fleet.scaling.provisioning.machine import get_pool
from coordinator.fleet.scaling.provisioning.model import REASONS_V1, Reason
from coordinator.fleet.scaling.provisioning.planner import Plan, PlannerInputs, PoolPlanner
from coordinator.fleet.scaling.provisioning.status import PoolStatus, pool_status, problems
from tests.support.drivers.machine import MachineDriver
from tests.support.waiting import WAIT_S


class Fleet(MachineDriver):
    """One pool and its simulated workers. Each log entry takes a second."""

    def __init__(self, size: int = 0) -> None:
        super().__init__()
        self.bootstrap(shards=1)
        self.listed: dict[str, str] = {}
        self.metrics: dict[str, NodeMetrics] = {}
        self.started: list[str] = []
        self.outcome = "ready"
        """What happens to a new instance: ready, crash, hang or lost."""
        self._numbers = itertools.count()
        self.elect()
        self.converge(size, 35 if size else 0)

    @property
    def status(self) -> PoolStatus:
        return pool_status(self.state, "gpt")

    def elect(self, app: str = "agent:app") -> None:
        self._planner = PoolPlanner("gpt", 60, app, new_id=lambda pool: f"{pool}-{next(self._numbers):010}")

    def boot(self, name: str) -> None:
        self.add_worker(name)
        instance = {"id": name, "incarnation": "1", "app": "agent:app", "slots": {"gpt": 4}}
        self.accept(register_app={"app": {"instance": instance}})
        self.listed[name], self.metrics[name] = "", NodeMetrics(health="healthy", accepts_tasks=True)

    def crash(self, name: str) -> None:
        self.listed[name] = "exited"
        self.metrics.pop(name, None)

    def plan(self, desired: int) -> Plan:
        return self._planner.plan(self.state, desired, PlannerInputs(self.metrics.get, self.listed), self.time_ms)

    def converge(self, desired: int, rounds: int = 10) -> None:
        for _ in range(rounds):
            plan = self.plan(desired)
            self.accept(update_instances=plan.update, barrier=None if plan.update else {})
            self.started += plan.start
            for name in plan.start:
                if self.outcome == "ready":
                    self.boot(name)
                elif self.outcome != "lost":
                    self.listed[name] = "exited" if self.outcome == "crash" else ""
            for name in plan.stop:
                del self.listed[name]
            for name, metrics in list(self.metrics.items()):
                node = self.state.nodes[name]
                if name in plan.stop or node.state is NodeState.LEFT:
                    assert (metrics.running_tasks, metrics.accepts_tasks) == (0, False), f"{name} was interrupted"
                    del self.metrics[name]
                metrics.accepts_tasks = not node.drain_requested


def test_the_start_up_time_is_measured() -> None:
    """An instance that takes 40 s longer than the first raises the average by a quarter of that."""
    fleet = Fleet(1)
    first_ms, fleet.outcome = get_pool(fleet.state, "gpt").startup_ms, "hang"
    fleet.converge(2, 41)
    fleet.boot(fleet.started[-1])
    fleet.converge(2)
    assert get_pool(fleet.state, "gpt").startup_ms == first_ms + 10_000


def test_five_shrink_to_three_while_two_are_busy() -> None:
    """Idle instances leave first, even under a new leader, and busy ones stay until their tasks end."""
    fleet = Fleet(5)
    busy = set(fleet.started[-2:])
    for name in busy:
        fleet.metrics[name].running_tasks = 1
    reports, fleet.metrics = fleet.metrics, {name: fleet.metrics[name] for name in busy}
    fleet.converge(3)
    assert len(fleet.status.ready) == 5, "the idle instances have not reported yet"
    fleet.metrics = reports
    fleet.converge(3)
    assert set(fleet.status.ready) == set(fleet.state.nodes) == busy | {fleet.started[2]}
    fleet.converge(0, 100)
    fleet.metrics = {}
    fleet.converge(0)
    assert set(fleet.status.draining) == set(fleet.listed) == busy
    fleet.converge(2)
    assert set(fleet.status.ready) == busy
    assert len(fleet.started) == 5


def test_an_instance_is_not_stopped_on_one_heartbeat() -> None:
    """With the default interval of 2 s, the first idle heartbeat may miss a task that was on its way."""
    fleet = Fleet(1)
    fleet.converge(0, 1)
    seen, planner = PlannerInputs(fleet.metrics.get, fleet.listed), PoolPlanner("gpt", 60)
    for elapsed_ms in (0, 2_000):
        assert planner.plan(fleet.state, 0, seen, fleet.time_ms + elapsed_ms).stop == ()
    assert planner.plan(fleet.state, 0, seen, fleet.time_ms + 3_000).stop == tuple(fleet.started)


@pytest.mark.parametrize("outcome", ["crash", "hang", "lost"])
def test_failed_starts_back_off_across_leaders(outcome: str) -> None:
    """While new instances fail, old ones stay and retries are single and rare. The pool recovers afterwards."""
    fleet = Fleet(2)
    fleet.outcome = outcome
    for _ in range(60):
        fleet.elect()
        fleet.converge(6)
    assert list(fleet.status.ready) == fleet.started[:2]
    assert 6 < len(fleet.started) <= 6 + 8  # The delays 2 + 4 + ... + 256 s fit in ten minutes.
    assert "cannot start instances" in next(problems(fleet.state)).text
    assert decode_snapshot(encode_snapshot(fleet.state)).tables == fleet.state.tables
    fleet.outcome = "ready"
    fleet.converge(6, 350)
    assert (len(fleet.status.ready), len(fleet.listed), fleet.status.failures) == (6, 6, 0)


def test_only_an_early_crash_backs_off() -> None:
    """A stable instance is replaced immediately."""
    fleet = Fleet(1)
    for failures in range(3):
        fleet.crash(fleet.started[-1])
        fleet.converge(1)
        assert (list(fleet.state.nodes), fleet.status.failures) == ([fleet.started[failures + 1]], failures)


def test_replacement_waits_for_the_successor() -> None:
    """The old instance serves while its successor cannot start."""
    fleet = Fleet(2)
    old, other = fleet.started
    fleet.refuse(replace_instance={"id": "w1"})
    fleet.accept(replace_instance={"id": old})
    fleet.outcome = "hang"
    fleet.converge(2)
    assert fleet.status.ready == (old, other)
    fleet.boot(fleet.started[2])
    fleet.converge(2)
    assert sorted(fleet.state.nodes) == fleet.started[1:]


def test_two_leaders_cannot_fill_one_vacancy() -> None:
    """The second of two plans from the same state is refused."""
    fleet = Fleet()
    first, second = fleet.plan(1), fleet.plan(1)
    fleet.accept(update_instances=first.update)
    fleet.refuse(update_instances=second.update)
    fleet.elect()
    assert not fleet.plan(1).start


def test_orphans_are_drained_and_other_workers_are_left_alone() -> None:
    """An orphan finishes its task first. A hand-started worker only supplies the app."""
    fleet, orphan = Fleet(), "gpt-abcdefabcd"
    fleet.elect(app="")
    fleet.boot("w1")
    fleet.boot(orphan)
    for tasks in (1, 0):
        fleet.metrics[orphan].running_tasks = tasks
        fleet.converge(0)
    assert tuple(fleet.listed) == tuple(fleet.state.nodes) == fleet.status.unmanaged == ("w1",)
    fleet.accept(expire_node={"node_id": "w1"})
    assert fleet.plan(1).start


def test_instances_on_the_previous_leaders_machine() -> None:
    """Unlisted instances keep serving, and are evicted at scale-in."""
    fleet = Fleet(2)
    fleet.listed.clear()
    fleet.converge(2, 100)
    assert list(fleet.status.ready) == fleet.started
    fleet.converge(0)
    assert not fleet.state.nodes


@pytest.mark.parametrize("seed", range(30))
def test_random_faults_converge(seed: int) -> None:
    """Resizes, crashes, replacements and elections interrupt no task and leak no instance."""
    rng, fleet = random.Random(seed), Fleet()
    for _ in range(30):
        fleet.outcome = rng.choice(["ready"] * 9 + ["crash", "hang", "lost"])
        fleet.elect()
        for name, metrics in list(fleet.metrics.items()):
            metrics.running_tasks = rng.randint(0, 3 if metrics.accepts_tasks else metrics.running_tasks)
            match rng.randrange(20):
                case 0:
                    fleet.crash(name)
                case 1:
                    fleet.accept(replace_instance={"id": name})
                case 2:
                    fleet.accept(drain_node={"node_id": name})
        fleet.converge(desired := rng.randrange(6), rng.randint(1, 4))
        assert len(fleet.status.starting) + len(fleet.status.ready) - len(fleet.status.replacing) <= desired
    fleet.outcome = "ready"
    for metrics in fleet.metrics.values():
        metrics.running_tasks = 0
    fleet.converge(3, 380)
    assert len(fleet.listed) == 3
    assert set(fleet.status.ready) == set(fleet.listed) == set(fleet.state.nodes)


def master_of(fleet: Fleet) -> Any:
    return Mock(
        config=ClusterConfig(security=SecuritySettings("plaintext"), worker=WorkerSettings(app="agent:app")),
        clock=Mock(wall_ms=lambda: fleet.time_ms, monotonic=lambda: fleet.time_ms / 1_000),
        heartbeat=fleet.metrics.get,
        read=AsyncMock(side_effect=lambda *_: fleet.accept(barrier={}).state),
        submit=AsyncMock(side_effect=lambda command, *_: fleet.accept(update_instances=command.update_instances)),
    )


async def test_a_hung_provisioner_blocks_nothing() -> None:
    """Rounds continue, calls do not pile up, and the hang is reported."""
    fleet, release = Fleet(), threading.Event()
    hung = Mock(start=lambda *_: release.wait(), list=Mock(side_effect=release.wait))
    reconciler = Reconciler(master_of(fleet), lambda scope: hung)
    reconciler.set_desired({"gpt": 1})
    try:
        for _ in range(200):
            await reconciler.reconcile()
    finally:
        release.set()
    assert hung.list.call_count <= 1
    start, listing = (each.text for each in problems(fleet.state))
    assert "not ready after 180 s" in start
    assert "listing instances takes more than 30 s" in listing


async def test_nothing_starts_without_a_confirmed_commit() -> None:
    """A leader that does not learn the outcome of its plan neither acts on it nor plans a second instance."""
    fleet, provisioner = Fleet(), Mock(list=dict)
    master = master_of(fleet)
    master.submit.side_effect = OutcomeUnknown("the leader changed")
    reconciler = Reconciler(master, lambda scope: provisioner)
    reconciler.set_desired({"gpt": 1})
    await reconciler.reconcile()
    fleet.accept(update_instances=master.submit.call_args.args[0].update_instances)
    await reconciler.reconcile()
    assert (master.submit.call_count, provisioner.start.call_count) == (1, 0)
    fleet.converge(0)
    assert not JOIN_TOKENS.of(fleet.state)


async def test_an_instance_gets_tls_if_a_shard_worker_has_it() -> None:
    """The masters' configuration need not say so."""
    fleet = Fleet()
    fleet.add_worker("w1")
    instance = {"id": "w1", "incarnation": "1", "app": "agent:app", "gateway_tls": True}
    fleet.accept(register_app={"app": {"instance": instance}})
    started = queue.Queue[dict[str, str]]()
    provisioner = Mock(list=dict, start=lambda _, environment: started.put(environment))
    reconciler = Reconciler(master_of(fleet), lambda scope: provisioner)
    reconciler.set_desired({"gpt": 1})
    await reconciler.reconcile()
    environment = await in_thread(started.get, timeout=WAIT_S)
    assert environment["CLUSTER__WORKER__GATEWAY_TLS"] == "true"


def test_a_lost_session_does_not_excuse_a_successors_failed_check() -> None:
    """The old instance is degraded after a failover, but passes its checks."""
    fleet = Fleet(1)
    fleet.accept(replace_instance={"id": fleet.started[0], "reason": REASONS_V1[Reason.ROLLING]})
    fleet.converge(1, 1)
    for name, status in zip(fleet.started, ("healthy", "degraded"), strict=True):
        fleet.metrics[name].MergeFrom(NodeMetrics(health="degraded", health_checks={"dependencies": status}))
    fleet.converge(1, 120)
    assert fleet.status.ready == (fleet.started[0],)


@pytest.mark.parametrize("old_health", ["healthy", "degraded"])
def test_a_roll_accepts_a_degraded_successor_only_for_a_degraded_instance(old_health: str) -> None:
    """Otherwise the replacement is withdrawn, and no further instance starts."""
    fleet = Fleet(1)
    fleet.accept(replace_instance={"id": fleet.started[0], "reason": REASONS_V1[Reason.ROLLING]})
    fleet.converge(1, 1)
    old, new = fleet.started
    fleet.metrics[old].health, fleet.metrics[new].health = old_health, "degraded"
    fleet.converge(1, 120)
    assert (fleet.status.ready, fleet.status.replacing) == ((old if old_health == "healthy" else new,), ())
    assert (fleet.started, list(problems(fleet.state))) == ([old, new], [])
