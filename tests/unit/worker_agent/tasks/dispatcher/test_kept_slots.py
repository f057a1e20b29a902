"""A fifth of an instance's slots is kept for users who have nothing running."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.support.drivers.owner import Attempt, Fleet


def running(fleet: Fleet) -> Counter[str]:
    return Counter(each.assignment.user for each in fleet.assigned)


def attempt_of(fleet: Fleet, user: str) -> Attempt:
    return next(each for each in fleet.assigned if each.assignment.user == user)


def test_one_user_never_takes_the_last_fifth() -> None:
    """That holds before any other user has been seen, and the waiting task says why."""
    fleet = Fleet()
    fleet.attach(slots=10)
    tasks = [fleet.submit(user="ann") for _ in range(12)]
    fleet.wait(601)
    assert running(fleet) == {"ann": 8}
    assert "kept for users who have nothing running" in fleet.reason(tasks[8])
    for user in ("bob", "bob", "eve"):
        fleet.submit(user=user)
    assert running(fleet) == {"ann": 8, "bob": 1, "eve": 1}


@pytest.mark.parametrize("workers", [1, 3])
def test_two_users_with_long_tasks_leave_room_for_a_third(workers: int) -> None:
    """They start together, also from dispatchers that know nothing of each other."""
    fleet = Fleet(workers=workers)
    ann, bob, eve = (fleet.user_of(fleet.workers[number % workers], f"{number}-") for number in range(3))
    for user in [ann, bob] * 30:
        fleet.submit(user=user)
    fleet.attach("w1", slots=10)
    fleet.attach("w2", slots=10)
    for _ in range(20):
        task = fleet.submit(user=eve)
        assert fleet.states(task) == "running"
        attempt_of(fleet, eve).finish()
        fleet.finish()
    assert len(fleet.assigned) == 16


def test_a_kept_slot_goes_to_the_most_urgent_first_task() -> None:
    """A more urgent additional task neither gets it nor keeps it from the other workers."""
    fleet = Fleet(workers=3)
    ann, bob, eve = map(fleet.user_of, fleet.workers)
    fleet.attach(slots=5)
    for _ in range(9):
        fleet.submit(user=ann, priority="P1")
    fleet.submit(user="first")
    slow = fleet.submit(user=bob, priority="P5")
    urgent = fleet.submit(user=eve, priority="P2")
    attempt_of(fleet, "first").finish()
    assert fleet.states(slow, urgent) == "waiting running"
    attempt_of(fleet, eve).finish()
    assert fleet.states(slow) == "running"


def test_many_users_with_one_task_do_not_starve_a_second_task() -> None:
    """The rule limits what additional tasks hold together, and not how full the pool may be."""
    fleet = Fleet(workers=2)
    fleet.attach(slots=10)
    fleet.submit(user="ann")
    for number in range(30):
        fleet.submit(user=f"user-{number}", priority="P5")
    second = fleet.submit(user="ann", priority="P2")
    fleet.assigned[-1].finish()
    assert fleet.states(second) == "running"


def test_a_task_that_waits_without_a_slot_is_not_running() -> None:
    fleet = Fleet()
    fleet.attach(slots=10)
    for user in ["ann"] * 9 + ["bob"]:
        fleet.submit(user=user)
    second = fleet.submit(user="bob")
    assert fleet.states(second) == "waiting"
    attempt_of(fleet, "bob").idle()
    assert fleet.states(second) == "running"


@pytest.mark.parametrize(("user", "priority"), [("", "P2"), ("ann", "P0")])
def test_p0_and_tasks_without_a_user_may_use_every_slot(user: str, priority: str) -> None:
    fleet = Fleet()
    fleet.attach(slots=10)
    for _ in range(12):
        fleet.submit(user=user, priority=priority)
    assert len(fleet.assigned) == 10


def test_the_fifth_is_not_the_reserve_for_p0() -> None:
    fleet = Fleet(reserved_slots=2)
    fleet.attach(slots=12)
    for user in ["ann"] * 12 + ["bob"]:
        fleet.submit(user=user)
    assert running(fleet) == {"ann": 8, "bob": 1}


@pytest.mark.parametrize("seed", range(5))
def test_no_first_task_waits_beside_a_free_slot(seed: int) -> None:
    """Random users submit and finish on three workers. All tasks run in the end."""
    rng = Random(seed)
    fleet = Fleet(workers=3)
    fleet.attach("w1", slots=5)
    fleet.attach("w2", slots=10)
    users = ["ann", "bob"] * 8 + [f"user-{number}" for number in range(8)]
    unfinished = Counter[str]()
    for _ in range(200):
        if fleet.assigned and rng.random() < 0.4:
            attempt = rng.choice(fleet.assigned)
            unfinished[attempt.assignment.user] -= 1
            attempt.finish()
        else:
            user = rng.choice(users)
            unfinished[user] += 1
            fleet.submit(user=user, priority=rng.choice(["P1", "P2", "P3"]))
        if len(fleet.assigned) < 15:
            assert set(running(fleet)) == set(+unfinished)
    for _ in range(unfinished.total()):
        fleet.finish()
