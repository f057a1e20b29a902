"""A step of the cluster's time neither ends tasks nor holds them up. test_schedules.py has the schedules."""

from __future__ import annotations

import pytest

from tests.support.drivers.owner import Fleet
from tests.support.fakes.grants import make_grants


@pytest.fixture
def fleet() -> Fleet:
    made = Fleet()
    made.attach()
    return made


def test_a_forward_step_renews_the_grants(fleet: Fleet) -> None:
    """A running attempt need not wait for its next regular grant."""
    fleet.submit(user="ann")
    fleet.clock.step_wall(600)
    fleet.settle()
    assert make_grants(fleet.clock).verify(fleet.assigned[0].news.grant, "w1").user == "ann"


def test_a_forward_step_uses_no_deadline_or_time_to_live(fleet: Fleet) -> None:
    """One task runs, and two are queued behind it. A deadline still ends a task when its time has really passed."""
    running = fleet.submit(deadline_s=60)
    with_deadline = fleet.submit(deadline_s=60)
    plain = fleet.submit()
    fleet.clock.step_wall(30 * 86_400)
    fleet.settle()
    fleet.finish("RELEASED")
    fleet.wait(5)
    assert not {"expired", "failed"} & {*fleet.states(running, with_deadline, plain).split()}
    fleet.attach(slots=0)
    fleet.finish("RELEASED")
    fleet.wait(56)
    assert fleet.states(running, with_deadline, plain) == "expired expired waiting"


def test_a_task_whose_delay_ends_within_a_forward_step_runs(fleet: Fleet) -> None:
    """It waits on disk, and the step passes its time to live too."""
    delayed = fleet.submit(delay_s=600)
    fleet.clock.step_wall(30 * 86_400)
    fleet.wait(1)
    assert fleet.states(delayed) == "running"


def test_a_task_whose_delay_ends_on_hold_runs_afterwards(fleet: Fleet) -> None:
    """The hold of a restored cluster starts every time to live again, as a forward step does. A deadline holds."""
    delayed = fleet.submit(delay_s=600)
    with_deadline = fleet.submit(delay_s=600, deadline_s=700)
    dispatcher = fleet.workers[0].node.context.dispatcher
    dispatcher.set_on_hold(True)
    fleet.clock.advance(30 * 86_400)
    fleet.settle()
    dispatcher.set_on_hold(False)
    fleet.wait(1)
    assert fleet.states(delayed, with_deadline) == "running expired"


def test_a_backward_step_holds_up_no_retry(fleet: Fleet) -> None:
    """The user's next turn waits behind that retry."""
    first = fleet.submit("chat", user="ann")
    second = fleet.submit("chat", user="ann")
    fleet.finish("FAILED")
    fleet.clock.step_wall(-600)
    fleet.wait(1)
    assert [fleet.finish(), fleet.finish()] == [first, second]
