"""What counts as a task's latency, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import THROTTLE_SCOPE_USER
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.tasks.owner.machine import Owner


class Pool(Fleet):
    def start(self, ago_ms: int = 0, **report: Any) -> None:
        self.assigned[0].report(started_unix_ms=self.clock.wall_ms() - ago_ms, **report)

    def emit(self) -> None:
        self.assigned[0].write(outputs=[{"kind": "output"}], is_lazy=True)

    def check(self, wait_ms: int, first_output_ms: int, completion_ms: int) -> None:
        found = [self.observed[name] for name in ("wait_time", "first_output_time", "response_time")]
        assert found == [[wait_ms], [first_output_ms], [completion_ms]]
        assert self.observed["task_latency"] == [first_output_ms]


@pytest.fixture
def fleet() -> Pool:
    (fleet := Pool()).attach()
    return fleet


def test_the_sla_runs_from_the_end_of_the_delay_to_the_start_of_the_handler(fleet: Pool) -> None:
    """The task is claimed at once, and its start is reported long after it happened."""
    fleet.submit(priority="P0", delay_s=60)
    fleet.wait(60)
    fleet.wait(3)
    fleet.start(ago_ms=2_500)
    fleet.emit()
    fleet.finish()
    fleet.check(500, 3_000, 3_000)
    assert fleet.observed["sla_percent"] == [0]


def test_an_attempt_that_never_reaches_the_handler_does_not_stop_the_clock(fleet: Pool) -> None:
    """The caller still waits."""
    fleet.submit()
    fleet.finish("RELEASED", retry_after_s=5)
    fleet.wait(5)
    fleet.start()
    assert (fleet.observed["wait_time"], fleet.observed["sla_percent"]) == ([5_000], [0])


def test_waits_do_not_count_in_memory_or_suspended(fleet: Pool) -> None:
    """The dispatcher restarts during the long wait, and the woken task then waits a second for a slot."""
    fleet.submit()
    fleet.wait(4)
    fleet.start(ago_ms=4_000, idle_ms=1_000, idle_since_unix_ms=fleet.clock.wall_ms() - 2_000)
    fleet.assigned[0].suspend(DAY_S)
    fleet.kill()
    fleet.failover()
    fleet.wait(DAY_S + 1)
    fleet.attach()
    fleet.wait(3)
    fleet.start(idle_ms=3_000)
    fleet.emit()
    fleet.wait(1)
    fleet.finish()
    fleet.check(0, 2_000, 3_000)
    assert fleet.observed["sla_percent"] == [100]


@pytest.mark.parametrize(("outcome", "completion_ms"), [("FAILED", 1_000), ("RELEASED", 9_000)])
def test_a_throttle_counts_and_a_requested_retry_delay_does_not(fleet: Pool, outcome: str, completion_ms: int) -> None:
    """Only the first attempt's start and output are observed."""
    fleet.submit()
    fleet.start()
    fleet.wait(1)
    fleet.emit()
    fleet.finish(outcome, retry_after_s=8, throttle=THROTTLE_SCOPE_USER if outcome == "RELEASED" else None)
    fleet.wait(8)
    fleet.start()
    fleet.emit()
    fleet.finish()
    fleet.check(0, 1_000, completion_ms)


def test_a_new_dispatcher_observes_nothing_twice(fleet: Pool) -> None:
    """The instance reports the start again."""
    fleet.submit()
    fleet.wait(1)
    fleet.start()
    fleet.emit()
    fleet.wait(5)  # The start is stored with the output.
    fleet.failover()
    fleet.start(ago_ms=5_000)
    fleet.emit()
    fleet.finish()
    fleet.check(1_000, 1_000, 6_000)


def test_a_redrive_starts_a_new_clock(fleet: Pool) -> None:
    """The time as a dead letter does not count."""
    task_id = fleet.submit()
    fleet.start()
    fleet.finish("REJECTED")
    fleet.wait(3_600)
    fleet.on_task(Owner.redrive, task_id)
    fleet.wait(1)
    fleet.start()
    fleet.finish()
    assert (fleet.observed["wait_time"], fleet.observed["response_time"]) == ([0, 1_000], [1_000])
    assert fleet.observed["task_latency"] == [1_000]
