"""The default balancer in a closed loop: its choices make the load that the instances report, late and rounded."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random
from statistics import fmean

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.fleet.tasks.balancing.pool import PoolBalancer, RouteRequest
from worker_agent.cluster.load.utilization import STATUS_S, ReportedUtilization


@dataclass
class Instance:
    other_percent: float = 0
    """The load that the balancer cannot move, such as that of a worker's shards."""
    slowdown: float = 1
    is_stateless: bool = False
    latencies_ms_by_end: dict[float, float] = field(default_factory=dict)
    reported: ReportedUtilization = field(default_factory=ReportedUtilization)
    percents: list[float] = field(default_factory=list)


class Pool:
    """Instances of 500 slots. All users have w1 as their primary. Their turns would load one instance by `percent`."""

    def __init__(self, *, percent: float, turns_per_s: int = 8, latency_ms: float = 300, stream_s: float = 0) -> None:
        self.instances: dict[str, Instance] = {}
        self.long_share = 0.0
        """The share of the tasks that take a hundred times as long, wherever they run."""
        self._percent = percent
        self._turns_per_status = round(turns_per_s * STATUS_S)
        self._latency_ms = latency_ms
        self._stream_s = stream_s
        self._rng = Random(1)
        self._balancer = PoolBalancer(self._rng)
        self._now_s = 0.0

    def run(self, seconds: float) -> dict[str, float]:
        """Return each instance's share of the turns."""
        turns = Counter[str]()
        for instance in self.instances.values():
            instance.percents.clear()
        for _ in range(round(seconds / STATUS_S)):
            for name, instance in self.instances.items():
                status = InstanceStatus(slots=500, health="healthy", is_stateless=instance.is_stateless)
                status.utilization_percent = instance.reported.percent
                self._balancer.update(name, status, self._now_s)
            started = Counter(self._start_turn() for _ in range(self._turns_per_status))
            turns += started
            work = Counter(self._running()) if self._stream_s else started
            for name, instance in self.instances.items():
                percent = min(100, instance.other_percent + self._percent * work[name] / work.total())
                instance.percents.append(percent)
                instance.reported.observe(percent)
        return {name: turns[name] / turns.total() for name in self.instances}

    def _running(self) -> dict[str, int]:
        return {name: len(instance.latencies_ms_by_end) for name, instance in self.instances.items()}

    def _start_turn(self) -> str:
        self._now_s += STATUS_S / self._turns_per_status
        for name, instance in self.instances.items():
            for end_s in [each for each in instance.latencies_ms_by_end if each <= self._now_s]:
                self._balancer.record(name, instance.latencies_ms_by_end.pop(end_s), True, self._now_s)
        request = RouteRequest("ann", primary="w1")
        chosen = self._balancer.pick("dynamic_weighted", self._running(), request, self._now_s)
        assert chosen
        instance = self.instances[chosen]
        latency_ms = self._latency_ms * instance.slowdown * self._rng.lognormvariate(0, 0.3)
        if self._rng.random() < self.long_share:
            latency_ms *= 100
        instance.latencies_ms_by_end[self._now_s + latency_ms / 1000 + self._stream_s] = latency_ms
        return chosen


@pytest.mark.parametrize("other_percent", [0, 100])
@pytest.mark.parametrize(("latency_ms", "slowdown"), [(30, 10), (500, 10), (10, 1_000)])
def test_a_slow_worker_gets_little_and_recovers(other_percent: float, latency_ms: float, slowdown: float) -> None:
    """That holds for the users' primary, and on a host that is so busy that every instance reports 100%."""
    pool = Pool(percent=10, latency_ms=latency_ms)
    pool.instances = {name: Instance(other_percent) for name in ("w1", "w2", "w3")}
    pool.run(30)
    pool.instances["w1"].slowdown = slowdown
    pool.run(15)
    assert pool.run(120)["w1"] < 0.1
    pool.instances["w1"].slowdown = 1
    pool.run(45)
    assert pool.run(30)["w1"] > 0.3


@pytest.mark.parametrize("is_stateless", [True, False])
def test_a_new_instance_evens_out_the_utilization(is_stateless: bool) -> None:
    """No slot is ever short, and the shard worker has work of its own."""
    pool = Pool(percent=110, stream_s=15)
    old = pool.instances["w1"] = Instance(other_percent=30)
    pool.run(60)
    new = pool.instances["new"] = Instance(is_stateless=is_stateless)
    assert pool.run(30)["new"] > 0.4
    pool.run(30)
    pool.run(120)
    assert 60 < fmean(new.percents) < fmean(old.percents) < 80


def test_late_reports_do_not_swing_short_tasks_back_and_forth() -> None:
    """All tasks that a report describes have ended when it arrives."""
    pool = Pool(percent=140, turns_per_s=100, latency_ms=10)
    pool.instances = {name: Instance(is_stateless=True) for name in "ab"}
    pool.run(30)
    pool.run(60)
    assert all(45 < percent < 95 for percent in pool.instances["a"].percents)


def test_an_occasional_long_task_starves_no_instance() -> None:
    """Its length says nothing about the instance that happened to get it."""
    pool = Pool(percent=10)
    pool.long_share = 0.03
    pool.instances = {name: Instance(is_stateless=True) for name in "abc"}
    for _ in range(10):
        assert min(pool.run(30).values()) > 0.15


@pytest.mark.parametrize("algorithm", ["dynamic_weighted", "least_response_time", "priority_queue"])
@pytest.mark.parametrize("running_for_others", [0, 2])
def test_a_balancer_keeps_measuring(algorithm: str, running_for_others: int) -> None:
    """Tasks run one at a time. The primary is slow from the start, and later a peer that was slower still recovers."""
    balancer = PoolBalancer(Random(1))
    running = dict.fromkeys(("primary", "peer"), running_for_others)
    for name in running:
        balancer.update(name, InstanceStatus(slots=500, health="healthy"), 0)

    def share_of_primary(**latencies_ms: float) -> float:
        picks = []
        for _ in range(1_000):
            chosen = balancer.pick(algorithm, running, RouteRequest("ann", primary="primary"), 100)
            assert chosen
            balancer.record(chosen, latencies_ms[chosen], succeeded=True, now_s=100)
            picks.append(chosen)
        return picks.count("primary") / len(picks)

    assert share_of_primary(primary=1_000, peer=100) < 0.25
    assert share_of_primary(primary=1_000, peer=10_000) > 0.9
    assert share_of_primary(primary=1_000, peer=100) < 0.25
