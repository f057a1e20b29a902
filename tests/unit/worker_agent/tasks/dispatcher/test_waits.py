"""What the dispatcher and the executor decide about waits, signals and requested delays, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import ExecutorFrame
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import WakeCondition
from coordinator.common.model.errors import TaskFinished
from coordinator.features.monitoring.samples import Sample
from coordinator.features.tasks.waits import new_signal
from tests.support.drivers.dispatch_machine import MachineDriver
from tests.support.drivers.dispatcher import hello
from worker_agent.sdk.runtime import Wait
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.executor.pause import resident_s
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED, FAILED, RUNNING, SUCCEEDED, WAITING

DAY_S = 86_400


@pytest.fixture
def pool() -> MachineDriver:
    driver = MachineDriver(waiting_max=10)
    driver.attach(slots=2)
    return driver


def suspend(pool: MachineDriver, after_s: float, **fields: Any) -> str:
    until_ms = pool.clock.wall_ms() + round(1000 * after_s) if after_s else 0
    return pool.finish("SUSPENDED", wait=WakeCondition(until_unix_ms=until_ms, **{"is_committed": True} | fields))


def signal(pool: MachineDriver, task_id: str, name: str, key: str = "") -> None:
    pool.turn(lambda: pool.machine.signal(task_id, new_signal(name, True, key)), task_id)


def pause(pool: MachineDriver, **fields: Any) -> None:
    frame = ExecutorFrame()
    frame.pauses.add(task_id=pool.assigned[0].task_id, attempt=pool.assigned[0].attempt, **fields)
    pool.send("w1", frame)


def fail_over(pool: MachineDriver) -> None:
    pool.restart()
    pool.attach(slots=2)


def test_suspended_tasks_use_no_room_and_never_expire(pool: MachineDriver) -> None:
    tasks = [(pool.submit(priority="P0", attempts_max=1), suspend(pool, 300 * DAY_S))[0] for _ in range(30)]
    pool.restart()
    assert pool.machine.wake_at_s == pytest.approx(pool.clock.monotonic() + 300 * DAY_S)
    assert not any(entry.record for entry in pool.machine.table.entries.values())
    pool.wait(330 * DAY_S)
    pool.attach(slots=2)
    assert [pool.finish() for _ in tasks] == tasks


def test_a_suspended_task_can_be_cancelled_and_keeps_its_deadline(pool: MachineDriver) -> None:
    cancelled, late = pool.submit(), pool.submit(deadline_s=100)
    suspend(pool, DAY_S), suspend(pool, DAY_S)
    pool.turn(lambda: pool.machine.cancel(cancelled), cancelled)
    pool.wait(100)
    assert (pool.stored[cancelled].state, pool.stored[late].state) == (CANCELLED, EXPIRED)
    assert "it sleeps until" in pool.stored[late].error


def test_only_an_awaited_signal_wakes_a_task_even_if_it_came_first(pool: MachineDriver) -> None:
    task = pool.submit()
    signal(pool, task, "early", "k")
    assert pool.last.frames["w1"].notices[0].signals[0].name == "early"
    suspend(pool, DAY_S, signals=["early"])
    pause(pool, consumed=[pool.assigned[0].signals[0].id])
    suspend(pool, DAY_S, signals=["early", "late"])
    fail_over(pool)
    signal(pool, task, "early", "k")
    signal(pool, task, "other")
    assert not pool.assigned
    signal(pool, task, "late", "k")
    assert [each.name for each in pool.assigned[0].signals] == ["other", "late"]
    pool.finish()
    signal(pool, task, "late", "k")
    with pytest.raises(TaskFinished):
        signal(pool, task, "late")


def test_a_waiter_yields_its_line_and_rejoins_it(pool: MachineDriver) -> None:
    waiter = pool.submit("chat", user="ann")
    pause(pool, is_idle=True)
    second = pool.submit("chat", user="ann")
    assert pool.last.frames["w1"].notices[0].must_yield
    third = pool.submit("chat", user="ann")
    suspend(pool, 1)
    pool.wait(1)
    assert [pool.finish() for _ in range(3)] == [second, third, waiter]


def test_a_suspended_parent_keeps_its_line_and_shows_its_children(pool: MachineDriver) -> None:
    waiter, parent = pool.submit("chat", user="ann"), pool.submit("chat", user="ann")
    suspend(pool, 1)
    suspend(pool, 0, children=["child"], is_committed=False)
    behind = pool.submit("chat", user="ann")
    pool.wait(2 * DAY_S)
    fail_over(pool)
    assert not pool.assigned
    assert pool.machine.waits(pool.machine.table.entries[parent]) == pool.machine.table.parents[parent]
    pool.turn(lambda: pool.machine.wake(parent), parent)
    assert [pool.finish() for _ in range(3)] == [parent, waiter, behind]
    assert not pool.machine.table.parents


@pytest.mark.parametrize("outcome", ["FAILED", "RELEASED"])
def test_a_long_delay_is_honoured_and_expires_nothing(pool: MachineDriver, outcome: str) -> None:
    first, second = (pool.submit("chat", "P0", user="ann") for _ in range(2))
    pool.finish(outcome, retry_after_s=2 * DAY_S)
    pool.wait(DAY_S)
    fail_over(pool)
    pool.wait(DAY_S - 1)
    assert not pool.assigned
    pool.wait(1)
    assert [pool.finish(), pool.finish()] == [first, second]
    assert pool.stored[second].state == SUCCEEDED


def test_a_delay_beyond_a_year_is_refused(pool: MachineDriver) -> None:
    task = pool.submit()
    pool.finish("FAILED", retry_after_s=400 * DAY_S)
    assert pool.stored[task].state == FAILED
    assert "at most 366 days" in pool.stored[task].error


def test_a_commit_point_renews_the_attempts(pool: MachineDriver) -> None:
    task = pool.submit(attempts_max=2)
    for _ in range(5):
        pause(pool, has_progressed=True)
        pool.finish("FAILED")
        assert pool.stored[task].state == WAITING
        pool.wait(2)
    assert pool.stored[task].state == RUNNING


def crash(pool: MachineDriver, after_s: float = 1) -> None:
    """Kill the instance together with the dispatcher."""
    pool.clock.advance(after_s)
    pool.assigned.clear()
    pool.restart()
    frame = hello("w1")
    frame.hello.incarnation = str(pool.clock.wall_ms())
    pool.send("w1", frame)


@pytest.mark.parametrize(("interval_s", "crashes", "state"), [(DAY_S, 40, RUNNING), (1, 9, RUNNING), (1, 10, FAILED)])
def test_crashes_of_a_waiter_count_only_in_a_loop(
    pool: MachineDriver, interval_s: int, crashes: int, state: int
) -> None:
    task = pool.submit(attempts_max=1)
    for _ in range(crashes):
        pause(pool, is_idle=True)
        crash(pool, interval_s)
    assert pool.stored[task].state == state


def test_a_crash_after_a_wait_counts(pool: MachineDriver) -> None:
    task = pool.submit(attempts_max=1)
    pause(pool, is_idle=True)
    pause(pool, is_idle=False)
    crash(pool)
    assert pool.stored[task].state == FAILED


@pytest.mark.parametrize(("is_waiting", "attempts_left"), [(True, 3), (False, 2)])
def test_unreported_commit_points_renew_the_attempts(pool: MachineDriver, is_waiting: bool, attempts_left: int) -> None:
    task = pool.submit(attempts_max=3)
    for number in range(1, 21):
        pool.open_heads[task] = JournalHead(committed_attempt=number, is_at_commit_point=is_waiting)
        crash(pool)
    for _ in range(attempts_left):
        assert pool.stored[task].state == RUNNING
        crash(pool)
    assert pool.stored[task].state == FAILED


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_requests_during_a_recount_are_kept(pool: MachineDriver, is_cancelled: bool) -> None:
    task, pool.holds_seals = pool.submit(attempts_max=1), True
    pool.open_heads[task] = JournalHead(committed_attempt=1, is_at_commit_point=True)
    crash(pool)
    signal(pool, task, "answer")
    if is_cancelled:
        pool.turn(lambda: pool.machine.cancel(task))
    pool.complete_seals()
    assert pool.stored[task].state == (CANCELLED if is_cancelled else RUNNING)
    assert [each.signals[0].name for each in pool.assigned] == ([] if is_cancelled else ["answer"])


def test_waiting_tasks_are_not_demand(pool: MachineDriver) -> None:
    pool.submit(), pool.submit()
    suspend(pool, DAY_S)
    pause(pool, is_idle=True)
    samples = LoadMeter(0).report("default.0", pool.machine, 1, pool.clock.wall_ms()).samples
    values = Sample.from_proto(samples[0], "pool").values
    assert (values["busy_slots"], values["queue_depth"], values["tasks_delayed"]) == (0, 0, 2)


def test_replays_of_an_endless_loop_take_linear_time() -> None:
    """A year of half-hourly turns would otherwise replay 460 million entries."""
    request = Wait("committed", 1, [], [])
    replayed = sum(entries for entries in range(0, 3 * 17_520, 3) if resident_s(request, entries, 0) < 1800)
    assert replayed < 1_000_000
