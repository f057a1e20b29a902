"""What counts as a task's latency, in virtual time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import TypeVar

import pytest

from coordinator.api.v1.dispatch_pb2 import THROTTLE_SCOPE_POOL, AttemptRef, ExecutorFrame
from coordinator.api.v1.task_pb2 import WakeCondition
from tests.support.drivers.dispatch_machine import MachineDriver
from tests.support.drivers.dispatcher import hello

T = TypeVar("T")


class Pool(MachineDriver):
    def __init__(self) -> None:
        self.seen: defaultdict[str, list[float]] = defaultdict(list)
        super().__init__()
        self.attach()

    def turn(self, apply: Callable[[], T], *task_ids: str) -> T:
        result = super().turn(apply, *task_ids)
        for metric, _, value in self.last.observations:
            self.seen[metric].append(value)
        return result

    def emit(self) -> None:
        (held,) = self.assigned
        self.send("w1", ExecutorFrame(emitted=[AttemptRef(task_id=held.task_id, attempt=held.attempt)]))

    def check(self, wait_ms: int, first_output_ms: int, completion_ms: int) -> None:
        found = [self.seen[name] for name in ("wait_time", "first_output_time", "response_time")]
        assert found == [[wait_ms], [first_output_ms], [completion_ms]]


@pytest.fixture
def pool() -> Pool:
    return Pool()


def test_the_sla_runs_from_the_end_of_the_delay_to_the_start_of_the_handler(pool: Pool) -> None:
    """The task is claimed at once, and its start is reported long after it happened."""
    pool.submit(priority="P0", delay_s=60)
    pool.wait(60)
    pool.wait(3)
    pool.start(ago_ms=2_500)
    pool.emit()
    pool.finish()
    pool.check(500, 3_000, 3_000)
    assert pool.seen["sla_percent"] == [0]


def test_an_attempt_that_never_reaches_the_handler_does_not_stop_the_clock(pool: Pool) -> None:
    pool.submit()
    pool.finish("RELEASED", retry_after_s=5)
    pool.wait(5)
    pool.start()
    assert (pool.seen["wait_time"], pool.seen["sla_percent"]) == ([5_000], [0])


def test_waits_do_not_count_in_memory_or_suspended(pool: Pool) -> None:
    """The dispatcher restarts during the long wait, and the woken task then waits a second for a slot."""
    pool.submit()
    pool.wait(4)
    pool.start(ago_ms=4_000, idle_ms=1_000, idle_since_unix_ms=pool.clock.wall_ms() - 2_000)
    pool.finish("SUSPENDED", wait=WakeCondition(until_unix_ms=pool.clock.wall_ms() + 86_400_000))
    pool.restart()
    pool.wait(86_401)
    pool.attach()
    pool.wait(3)
    pool.start(idle_ms=3_000)
    pool.emit()
    pool.wait(1)
    pool.finish()
    pool.check(0, 2_000, 3_000)
    assert pool.seen["sla_percent"] == [100]


@pytest.mark.parametrize(("outcome", "completion_ms"), [("FAILED", 1_000), ("RELEASED", 9_000)])
def test_a_throttle_counts_and_a_requested_retry_delay_does_not(pool: Pool, outcome: str, completion_ms: int) -> None:
    """Only the first attempt's start and output are observed."""
    pool.submit()
    pool.start()
    pool.wait(1)
    pool.emit()
    pool.finish(outcome, retry_after_s=8, throttle=THROTTLE_SCOPE_POOL if outcome == "RELEASED" else None)
    pool.wait(8)
    pool.start()
    pool.emit()
    pool.finish()
    pool.check(0, 1_000, completion_ms)


def test_a_new_dispatcher_observes_nothing_twice(pool: Pool) -> None:
    pool.submit()
    pool.wait(1)
    pool.start()
    pool.emit()
    pool.restart()
    frame = hello("w1")
    frame.hello.held.add(task_id=pool.assigned[0].task_id, attempt=1)
    pool.send("w1", frame)
    pool.wait(1)
    pool.start(ago_ms=1_000)
    pool.emit()
    pool.finish()
    pool.check(1_000, 1_000, 2_000)


def test_a_replay_starts_a_new_clock(pool: Pool) -> None:
    task_id = pool.submit()
    pool.start()
    pool.finish("REJECTED")
    pool.wait(3_600)
    pool.turn(lambda: pool.machine.resolve_dead([task_id], drop=False), task_id)
    pool.wait(1)
    pool.start()
    pool.finish()
    assert (pool.seen["wait_time"], pool.seen["response_time"]) == ([0, 1_000], [1_000])
