"""Several instances fail every task, as when they lack a key."""

from __future__ import annotations

import pytest

from tests.support.drivers.owner import Fleet


def start_fleet(*, good: int, broken: int) -> Fleet:
    fleet = Fleet()
    for number in range(good):
        fleet.attach(f"good{number}", slots=2)
    for number in range(broken):
        fleet.attach(f"broken{number}", slots=20)
    return fleet


def run_tasks(fleet: Fleet, count: int, *, users: int) -> set[str]:
    """Submit tasks at once, and return their final states. Failing is instant, and succeeding takes a second."""
    tasks = [fleet.submit(user=f"user{number % users}") for number in range(count)]
    while not set(fleet.states(*tasks).split()) <= {"succeeded", "failed"}:
        while failing := [each for each in fleet.assigned if each.instance.hello.instance_id.startswith("broken")]:
            failing[0].finish("FAILED", error="KeyError: 'API_KEY'")
        running = list(fleet.assigned)
        fleet.wait(1)
        for attempt in running:
            attempt.finish()
    return set(fleet.states(*tasks).split())


def test_instances_that_fail_alike_are_ejected() -> None:
    """The one user fails on both, but the retries succeed elsewhere."""
    fleet = start_fleet(good=2, broken=2)
    for _ in range(2):
        run_tasks(fleet, 16, users=1)
    assert {each.id for each in fleet.stats().instances if each.excluded_reason} == {"broken0", "broken1"}


@pytest.mark.parametrize("broken", [2, 3, 5])
@pytest.mark.parametrize("users", [4, 40])
@pytest.mark.parametrize("at_once", [1, 40])
def test_no_task_fails_while_one_instance_works(broken: int, users: int, at_once: int) -> None:
    """That holds if more are broken than may be ejected, and if the one that works is full."""
    fleet = start_fleet(good=1, broken=0)
    run_tasks(fleet, 1, users=1)
    for number in range(broken):
        fleet.attach(f"broken{number}", slots=20)
    for _ in range(120 // at_once):
        assert run_tasks(fleet, at_once, users=users) == {"succeeded"}


def test_a_retry_that_waits_holds_up_no_other_user() -> None:
    """That user's success also shows that the instance works."""
    fleet = Fleet()
    fleet.attach("full")
    fleet.submit(user="ann")
    fleet.attach("free")
    retried = fleet.submit(user="bob")
    for _ in range(2):
        fleet.assigned[-1].finish("FAILED", error="ValueError")
        fleet.wait(10)
    assert len(fleet.assigned) == 1
    assert fleet.holder(fleet.submit(user="eve")) == "free"
    fleet.assigned[-1].finish()
    assert fleet.states(retried) == "running"
