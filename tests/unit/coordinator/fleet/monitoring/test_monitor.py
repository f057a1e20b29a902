"""The leader's current values, from heartbeats and a real dispatcher in virtual time."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.v1.metrics_pb2 import DispatcherSamples, PoolSamples
from coordinator.api.v1.session_pb2 import Heartbeat, NodeMetrics
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import CLUSTER, Subject
from coordinator.common.metrics.samples import USER_HASHES_MAX, ActiveUsers, Sample, count_users
from coordinator.common.model import Node, NodeState, Shard
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from tests.support.drivers.owner import POOL, Fleet
from tools.benchmarks.scaling.leader_cost import VirtualMaster, fleet_state
from worker_agent.tasks.dispatcher.reports import pool_samples

A, B, WORK = Subject("pool", "a"), Subject("pool", "b"), Subject("pool", POOL)


def with_shards(state: State, *primaries: str) -> State:
    """Add shards, and their primaries as active workers."""
    shards = {number: Shard(number, number, number + 1, primary=name) for number, name in enumerate(primaries)}
    nodes = state.nodes.update({name: Node(name, state=NodeState.ACTIVE) for name in primaries})
    return replace(state, shards=Map(shards), nodes=nodes)


class Leader(VirtualMaster):
    state = with_shards(fleet_state({"w1": ["a", "b"], "w2": ["a"]}), "s0", "s1")

    def report(self, node_id: str, health: str = "healthy", **values: float) -> None:
        samples = [Sample(values).to_proto(Subject("node"))] if values else []
        self.monitor.on_heartbeat(node_id, Heartbeat(metrics=NodeMetrics(health=health), samples=samples))

    def dispatch(self, node_id: str, attempts: int = 1, shards: int = 1, **values: float) -> None:
        """Report values for pool a. Pool b has one waiting task."""
        report = DispatcherSamples(shards=shards)
        for subject, each in ((A, values), (B, {"queue_depth": 1, "busy_slots": 0, "slots": 0})):
            sample = Sample(dict(each), {"error_rate": attempts}).to_proto(subject)
            report.pools.append(PoolSamples(pool=subject.name, samples=[sample], user_hashes=[int(node_id[-1])]))
        self.monitor.on_heartbeat(node_id, Heartbeat(dispatcher=report))

    def check(self, subject: Subject, **expected: float | None) -> None:
        self.monitor.refresh(self.state)
        assert {name: self.monitor.values(subject).get(name) for name in expected} == pytest.approx(expected)


class MeteredDriver(Fleet):
    def __init__(self, leader: Leader, **pool: Any) -> None:
        self.leader = leader
        leader.state = with_shards(fleet_state({"w1": [POOL]}), "s0")
        super().__init__(**pool)
        self.settle()

    def settle(self) -> None:
        super().settle()
        report = pool_samples(self.worker.node.dispatcher.pool(POOL), self.clock.monotonic(), self.clock.wall_ms())
        self.leader.monitor.on_heartbeat("s0", Heartbeat(dispatcher=DispatcherSamples(shards=1, pools=[report])))

    def start(self) -> None:
        self.assigned[0].report(started_unix_ms=self.clock.wall_ms())


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


def test_daemons_that_run_late_or_use_up_a_small_quota_are_starved(leader: Leader) -> None:
    leader.report("s0", cpu_cores=0.1, cpu_percent=99)
    leader.report("s1", cpu_cores=4, cpu_percent=99)
    leader.state = replace(leader.state, shard_index=Map({"s0": Map(), "s1": Map()}))
    leader.check(Subject("cluster"), daemons_starved=1)
    leader.starved = lambda: ["m1"]
    leader.check(Subject("cluster"), daemons_starved=2)


def test_resources_combine_over_the_workers_that_have_data(leader: Leader) -> None:
    leader.report("w1", cpu_percent=90, io_wait=30, disk_percent=95, swap_usage=math.nan, future=1)
    leader.report("w2", cpu_percent=30, disk_percent=5)
    leader.report("storage", cpu_percent=0)
    leader.check(A, cpu_percent=60, io_wait=30, disk_percent=95, swap_usage=None)
    leader.check(B, cpu_percent=90)
    leader.check(CLUSTER, cpu_percent=40, total_instances=2)
    leader.check(Subject("node", "w1"), future=None)


def test_silent_workers_and_stuck_samplers_become_no_data(leader: Leader) -> None:
    leader.report("w1", cpu_percent=90)
    leader.report("w2", cpu_percent=30)
    for seconds, expected in ((5, 30), (40, None)):
        leader.clock.advance(seconds)
        leader.report("w2")
        leader.check(A, cpu_percent=expected)


def test_a_stateless_worker_may_be_silent_for_three_of_its_longer_heartbeats(leader: Leader) -> None:
    stateless = replace(leader.state.nodes["w1"], is_stateless=True)
    leader.state = replace(leader.state, nodes=leader.state.nodes.set("w1", stateless))
    leader.report("w1", cpu_percent=90)
    for seconds, expected in ((5, 90), (2, None)):
        leader.clock.advance(seconds)
        leader.check(A, cpu_percent=expected)


def test_sums_need_every_dispatcher_and_means_are_weighted(leader: Leader) -> None:
    """All of them see the same slots. One that has not taken over its shard yet counts as silent."""
    leader.dispatch("s0", 1, queue_depth=5, busy_slots=10, slots=20, error_rate=100)
    leader.check(A, demand=None, dispatchers_silent=1)
    leader.dispatch("s1", shards=0, queue_depth=0, busy_slots=0, slots=20)
    leader.check(A, demand=None, dispatchers_silent=1)
    leader.dispatch("s1", 99, queue_depth=0, busy_slots=4, slots=20, error_rate=0)
    leader.check(A, demand=19, utilization=70, error_rate=1, dispatchers_silent=0)
    leader.check(CLUSTER, demand=21, active_users=2)
    leader.clock.advance(4)
    leader.check(A, demand=None, dispatchers_silent=2)


def test_an_unserved_shard_hides_the_dead_letters_but_not_the_others_demand(leader: Leader) -> None:
    """The pool must still scale for the tasks that can run, and an unknown count must not look like zero."""
    for name in ("s0", "s1"):
        leader.dispatch(name, queue_depth=5, busy_slots=0, dead_letters=100)
    leader.check(A, demand=10, dead_letters=200)
    down = replace(leader.state.nodes["s1"], state=NodeState.DOWN)
    leader.state = replace(leader.state, nodes=leader.state.nodes.set("s1", down))
    leader.check(A, demand=5, dead_letters=None, dispatchers_silent=0)
    leader.check(CLUSTER, shards_unavailable=1, dead_letters=None)


def test_instances_are_not_unhealthy_while_they_find_a_new_leader(leader: Leader) -> None:
    leader.report("w1", "degraded")
    leader.check(A, total_instances=2, healthy_instances=None)
    down = replace(leader.state.nodes["w2"], state=NodeState.DOWN)
    leader.state = replace(leader.state, nodes=leader.state.nodes.set("w2", down))
    leader.check(A, total_instances=2, healthy_instances=1, unhealthy_instances=1)


def test_published_gauges_roll_up_and_can_be_removed(leader: Leader) -> None:
    new = Subject("pool", "new")
    leader.monitor.publish(new, desired_instances=3, start_failures=2)
    leader.check(new, desired_instances=3, healthy_instances=0)
    leader.check(CLUSTER, desired_instances=5, start_failures=2)
    leader.monitor.publish(new, desired_instances=None, start_failures=None)
    leader.check(CLUSTER, desired_instances=2, start_failures=None)


def test_the_first_certificate_to_expire_may_be_a_masters(leader: Leader) -> None:
    leader.report("w1", certificate_days_left=30)
    leader.certificate_expires_ms = leader.clock.wall_ms() + 86_400_000
    leader.check(CLUSTER, certificate_days_left=1)


@pytest.mark.parametrize("subject", [B, Subject("node", "w1")])
def test_windows_cover_complete_intervals_and_then_expire(leader: Leader, subject: Subject) -> None:
    for value in (100, 10, 20, 60, 0):
        leader.clock.advance(10)
        leader.report("w1", cpu_percent=value)
        leader.check(subject)
    condition = parse("avg(cpu_percent, 30s) < max(cpu_percent, 1m)")
    assert leader.monitor.inputs(condition, subject) == {"avg(cpu_percent, 30s)": 30, "max(cpu_percent, 1m)": 100}
    leader.clock.advance(100)
    leader.check(subject)
    assert leader.monitor.evaluate(condition, subject) is None


def test_a_dispatcher_reports_per_pool_class_and_stage(leader: Leader) -> None:
    driver = MeteredDriver(leader)
    leader.check(WORK, demand=0, request_rate=0, error_rate=None)
    driver.submit("line", "P1", user="ann")
    driver.submit("work", "P4", user="bob")
    driver.wait(2)
    leader.check(WORK, demand=2, slots=0, request_rate=1, oldest_wait_time=2_000, active_users=2)
    driver.attach(names=("work",))
    driver.start()
    driver.wait(3)
    driver.finish()
    driver.start()
    driver.wait(1)
    driver.finish("FAILED")
    leader.check(WORK, demand=1, tasks_delayed=1, error_rate=50, service_time=2_000, tasks_completed=10)
    leader.check(Subject("stage", "line/0"), wait_time=2_000, service_time=3_000, response_time=5_000)
    leader.check(Subject("stage", "line/1"), queue_depth=1)
    leader.check(Subject("class", "P1"), sla_percent=0)
    leader.check(Subject("class", "P4"), sla_percent=100)


def test_an_expired_task_is_an_error_for_one_minute(leader: Leader) -> None:
    driver = MeteredDriver(leader)
    driver.submit(deadline_s=1)
    driver.wait(5)
    leader.check(WORK, error_rate=100, sla_percent=0)
    driver.wait(61)
    leader.check(WORK, error_rate=None, request_rate=0)


def test_work_that_more_instances_cannot_speed_up_is_not_demand(leader: Leader) -> None:
    driver = MeteredDriver(leader, background_per_s=0.1)
    driver.attach(slots=10)
    for _ in range(3):
        driver.submit("chat", user="ann")
        driver.submit("work", "P6")
    leader.check(WORK, demand=2, tasks_blocked=2, tasks_delayed=2)


def test_many_users_are_estimated_from_a_bounded_sketch() -> None:
    first, second = ActiveUsers(), ActiveUsers()
    first.add(map(str, range(30_000)), 0)
    second.add(map(str, range(20_000, 50_000)), 0)
    assert len(first.hashes(0)) == USER_HASHES_MAX
    assert count_users([first.hashes(300), second.hashes(300)]) == pytest.approx(50_000, rel=0.1)
    assert first.hashes(360) == []


def test_only_reserved_ids_are_left_out_of_the_active_users() -> None:
    """An id that a caller may use counts, whatever it looks like."""
    users = ActiveUsers()
    users.add(["channels.directory.7", "channels.telegram.poll", "channels.mail.sender.3f", "channels.strangers"], 0)
    users.add(["ann", "channels.fan"], 0)
    assert count_users([users.hashes(0)]) == 2
