"""A handler's failures in a row, from three real dispatchers to the leader."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordinator.api.v1.metrics_pb2 import DispatcherSamples, HandlerResults
from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.registry import CLUSTER
from coordinator.fleet.monitoring.streaks import Streak, StreakCounter
from tests.support.drivers.owner import POOL, Fleet
from tests.unit.coordinator.fleet.monitoring.test_monitor import WORK, Leader, with_shards
from tools.benchmarks.scaling.leader_cost import fleet_state
from worker_agent.tasks.dispatcher.reports import pool_samples


@pytest.mark.parametrize("failing", ["abcab", "aaaaa", "ababa"])
def test_failures_add_up_and_a_success_anywhere_clears_them(tmp_path: Path, failing: str) -> None:
    workers = {name: Fleet() for name in "abc"}
    leader = Leader(tmp_path)
    leader.state = with_shards(fleet_state({"w1": [POOL]}), *workers)
    for worker in workers.values():
        worker.attach()

    def run_task(on: str, outcome: str, *, streak: int) -> None:
        workers[on].submit()
        workers[on].finish(outcome)
        for name, each in workers.items():
            each.wait(1)
            report = pool_samples(each.worker.node.dispatcher.pool(POOL), each.clock.monotonic(), each.clock.wall_ms())
            leader.monitor.on_heartbeat(name, Heartbeat(dispatcher=DispatcherSamples(shards=1, pools=[report])))
        leader.check(WORK, consecutive_failures=streak)
        leader.check(CLUSTER, consecutive_failures=streak)

    for count, worker_id in enumerate(failing, start=1):
        run_task(worker_id, "REJECTED", streak=count)
    run_task("c", "SUCCEEDED", streak=0)
    run_task("a", "REJECTED", streak=1)


def test_a_success_clears_only_its_own_handler_and_outlasts_its_worker() -> None:
    counter = StreakCounter()
    failures = HandlerResults(name="chat", failed_unix_ms=[1, 2, 3], cause="task chat fails")
    assert counter.longest([failures, HandlerResults(name="other", succeeded_unix_ms=4)]).tasks == 3
    assert counter.longest([failures, HandlerResults(name="chat", succeeded_unix_ms=4)]) == Streak()
    assert counter.longest([failures]) == Streak()
