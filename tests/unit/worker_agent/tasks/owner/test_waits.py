"""Waits, signals and requested delays, and which failures count."""

from __future__ import annotations

from unittest import mock

import pytest

from coordinator.common.model.errors import TaskFinished
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.common.protocol.requests import Wait
from worker_agent.tasks.executor.waiting import in_memory_s


@pytest.fixture
def fleet() -> Fleet:
    (fleet := Fleet(waiting_max=10)).attach(slots=2)
    return fleet


def test_suspended_tasks_use_no_room_and_never_expire(fleet: Fleet) -> None:
    """They wake in their order, also after an outage of a month."""
    tasks = []
    for _ in range(30):
        fleet.submit(priority="P0", user="ann", attempts_max=1)
        tasks.append(fleet.assigned[0].suspend(300 * DAY_S))
        fleet.wait(0.001)
    fleet.kill()
    fleet.wait(330 * DAY_S)
    fleet.attach()
    assert [fleet.finish() for _ in tasks] == tasks


def test_a_takeover_reads_no_row_of_a_suspended_task(fleet: Fleet) -> None:
    """Neither owner has it in memory, yet it is counted and can be woken."""
    tasks = [(fleet.submit(user="ann"), fleet.assigned[0].suspend(DAY_S, signals=["go"]))[0] for _ in range(20)]
    assert not fleet.worker.owner.table.entries
    fleet.worker.rows = rows = mock.Mock(wraps=(stored := fleet.worker.rows))
    fleet.failover()
    fleet.wait(60)
    read = [
        item for name, args, _ in rows.mock_calls if name in ("get", "scan") for item in getattr(stored, name)(*args)
    ]
    assert [item.key.rpartition("/")[2] for item in read] == ["totals"]
    assert (fleet.worker.owner.table.entries, fleet.metrics()["tasks_delayed"]) == ({}, 20)
    fleet.signal(tasks[7], "go")
    assert fleet.finish() == tasks[7]


def test_a_submission_or_a_signal_that_finds_a_free_slot_is_one_write(fleet: Fleet) -> None:
    """That write also claims the task."""
    task = fleet.submit(user="ann")
    assert fleet.worker.rows.sequence == 1
    fleet.assigned[0].suspend(DAY_S, signals=["go"])
    fleet.signal(task, "go")
    assert (fleet.worker.rows.sequence, fleet.assigned[0].news.signals[0].name) == (3, "go")


def test_a_suspended_task_can_be_cancelled_and_keeps_its_deadline(fleet: Fleet) -> None:
    """The error says what it was waiting for."""
    cancelled, late = fleet.submit(), fleet.submit(deadline_s=100)
    for attempt in list(fleet.assigned):
        attempt.suspend(DAY_S)
    fleet.cancel(cancelled)
    fleet.wait(100)
    assert fleet.states(cancelled, late) == "cancelled expired"
    assert "it sleeps until" in fleet.task(late).error


def test_only_an_awaited_signal_wakes_a_task_even_if_it_came_first(fleet: Fleet) -> None:
    """A signal with a key counts once, also after it was consumed and after the task's end."""
    task = fleet.submit()
    fleet.signal(task, "early", "k")
    assert fleet.assigned[0].news.signals[0].name == "early"
    fleet.assigned[0].suspend(DAY_S, signals=["early"])
    fleet.assigned[0].write(consumed=[fleet.assigned[0].news.signals[0].id])
    fleet.assigned[0].suspend(DAY_S, signals=["early", "late"])
    fleet.failover()
    fleet.signal(task, "early", "k")
    fleet.signal(task, "other")
    assert not fleet.assigned
    fleet.signal(task, "late", "k")
    assert [each.name for each in fleet.assigned[0].news.signals] == ["other", "late"]
    fleet.finish()
    fleet.signal(task, "late", "k")
    with pytest.raises(TaskFinished):
        fleet.signal(task, "late")


def test_a_waiter_yields_its_line_and_rejoins_it(fleet: Fleet) -> None:
    """It is asked to once another task is in line."""
    waiter = fleet.submit("chat", user="ann")
    fleet.assigned[0].idle()
    second, third = (fleet.submit("chat", user="ann") for _ in range(2))
    assert fleet.assigned[0].news.must_yield
    fleet.assigned[0].suspend(1)
    fleet.wait(1)
    assert [fleet.finish() for _ in range(3)] == [second, third, waiter]


def test_a_suspended_parent_keeps_its_line(fleet: Fleet) -> None:
    """The tasks behind it do not expire."""
    waiter, parent = (fleet.submit("chat", user="ann") for _ in range(2))
    fleet.assigned[0].suspend(1)
    child = fleet.assigned[0].child(delay_s=3 * DAY_S)
    fleet.assigned[0].suspend(children=[child])
    fleet.wait(1)
    behind = fleet.submit("chat", user="ann")
    fleet.wait(2 * DAY_S)
    fleet.failover()
    assert not fleet.assigned
    assert child in fleet.reason(parent)
    fleet.cancel(child)
    assert [fleet.finish() for _ in range(3)] == [parent, waiter, behind]


@pytest.mark.parametrize("outcome", ["FAILED", "RELEASED"])
def test_a_long_delay_is_honoured_and_expires_nothing(fleet: Fleet, outcome: str) -> None:
    """The task behind it has a time to live of five minutes."""
    first, second = (fleet.submit("chat", "P0", user="ann") for _ in range(2))
    fleet.finish(outcome, retry_after_s=2 * DAY_S)
    fleet.wait(DAY_S)
    fleet.failover()
    fleet.wait(DAY_S - 1)
    assert not fleet.assigned
    fleet.wait(1)
    assert [fleet.finish(), fleet.finish()] == [first, second]


def test_a_delay_beyond_a_year_is_refused(fleet: Fleet) -> None:
    """The task becomes a dead letter."""
    task = fleet.submit()
    fleet.finish("FAILED", retry_after_s=400 * DAY_S)
    assert fleet.states(task) == "failed"
    assert "at most 366 days" in fleet.task(task).error


def test_a_commit_point_renews_the_attempts(fleet: Fleet) -> None:
    """Five failures do not end a task that is allowed two."""
    task = fleet.submit(attempts_max=2)
    for _ in range(5):
        fleet.assigned[0].write(changes={})
        fleet.finish("FAILED")
        fleet.wait(2)
    assert fleet.states(task) == "running"


def test_waiting_tasks_are_not_demand(fleet: Fleet) -> None:
    """One is suspended, and the other waits in memory."""
    fleet.submit(), fleet.submit()
    fleet.assigned[0].suspend(DAY_S)
    fleet.assigned[0].idle()
    assert [fleet.metrics()[name] for name in ("busy_slots", "queue_depth", "tasks_delayed")] == [0, 0, 2]


def test_replays_of_an_endless_loop_take_linear_time() -> None:
    """A year of half-hourly turns would otherwise replay 460 million entries."""
    request = Wait("committed", 1, [], [])
    replayed = sum(entries for entries in range(0, 3 * 17_520, 3) if in_memory_s(request, entries, 0) < 1800)
    assert replayed < 1_000_000


def test_a_wait_that_ends_during_a_failover_leaves_no_timer_behind(fleet: Fleet) -> None:
    """The head of a line stays in memory while it awaits a child, and has a timer for asking about that child."""
    parent = fleet.submit("chat", user="ann")
    fleet.assigned[0].suspend(1, children=[fleet.assigned[0].child(delay_s=DAY_S)])
    fleet.clock.advance(2)
    fleet.failover()
    fleet.wait(5)
    assert fleet.finish() == parent
    assert (fleet.states(parent), fleet.assigned) == ("succeeded", [])
