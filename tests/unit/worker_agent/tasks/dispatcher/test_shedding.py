"""Which turns an overloaded pool refuses."""

from contextlib import suppress
from typing import Any

import pytest

from coordinator.common.model.errors import TooBusy
from tests.support.drivers.owner import POOL, Fleet
from worker_agent.tasks.dispatcher.shedding import QUEUE_MIN

LIMIT = 10


def lagging_fleet() -> Fleet:
    fleet = Fleet()
    fleet.attach(slots=500, is_elastic=True).holder.limit(POOL, LIMIT)
    fleet.wait(1)
    return fleet


def turn(fleet: Fleet, user: str, **fields: Any) -> str:
    return fleet.submit(user=user, is_interactive=True, **fields)


def crowd(fleet: Fleet, users: list[str]) -> list[str]:
    """Return the users whose turns are accepted."""
    accepted = []
    for user in users:
        with suppress(TooBusy):
            turn(fleet, user)
            accepted.append(user)
    return accepted


MANY = [f"user{number}" for number in range(60)]


def test_a_refusal_stores_nothing_and_accepted_turns_all_run() -> None:
    """Beyond a short queue, turns get plain words and a time to retry."""
    fleet = lagging_fleet()
    accepted = crowd(fleet, MANY)
    assert len(fleet.assigned) == LIMIT
    assert LIMIT < len(accepted) < 3 * LIMIT
    with pytest.raises(TooBusy, match="Please try again") as refusal:
        turn(fleet, "late")
    assert refusal.value.retry_after_s >= 1

    fleet.failover()  # Whatever was stored would now be loaded.
    served = []
    while fleet.assigned:
        served.append(fleet.assigned[0].assignment.user)
        fleet.finish()
    assert sorted(served) == sorted(accepted)
    turn(fleet, "late")


def test_the_lowest_class_is_refused_first_and_p0_starts_at_once() -> None:
    """A queue that still takes P2 is already too long for P3, and one that is full for P2 is empty for P1."""
    fleet = lagging_fleet()
    crowd(fleet, MANY[: LIMIT + 5])
    with pytest.raises(TooBusy):
        turn(fleet, "ann", priority="P3")
    turn(fleet, "ann")

    crowd(fleet, MANY[LIMIT + 5 :])
    urgent = turn(fleet, "bob", priority="P1")
    call = turn(fleet, "eve", priority="P0")
    assert fleet.assigned[-1].task_id == call
    fleet.finish()
    assert fleet.assigned[-1].task_id == urgent


def test_only_new_interactive_turns_are_refused() -> None:
    """A channel's message waits. A repeat gets its turn's id, and a message may still interrupt its user's turn."""
    fleet = lagging_fleet()
    first = turn(fleet, "ann", name="chat", idempotency_key="one")
    crowd(fleet, MANY)
    fleet.submit(user="telegram")
    assert turn(fleet, "ann", name="chat", idempotency_key="one") == first
    turn(fleet, "ann", name="chat", on_busy="ON_BUSY_INTERRUPT")


def test_a_user_who_floods_is_refused_alone() -> None:
    """The flood reaches the limit and fills its own queue. Another user starts at once, and the flood counts once."""
    fleet = lagging_fleet()
    assert len(crowd(fleet, ["eve"] * 100)) < 3 * LIMIT
    other = turn(fleet, "ann")
    assert fleet.assigned[-1].task_id == other
    assert fleet.observed["refusal_rate"] == [1]


def test_a_backlog_of_other_work_refuses_no_turn() -> None:
    """Neither one user's batch nor many users' background tasks are ahead of a turn."""
    fleet = lagging_fleet()
    for user in MANY:
        fleet.submit(user=user, priority="P5")
        fleet.submit(user="batch")
    fleet.wait(3)
    turn(fleet, "ann")


@pytest.mark.parametrize(
    "offer",
    [None, {"slots": 0, "is_elastic": True}, {"slots": 2}, {"slots": 500, "is_elastic": True}],
    ids=["scaled to zero", "starting", "sized by the app", "idle"],
)
def test_a_pool_that_is_not_overloaded_refuses_nothing(offer: dict[str, Any] | None) -> None:
    """A burst is accepted, although no task has ever finished."""
    fleet = Fleet()
    if offer:
        fleet.attach(**offer)
    assert crowd(fleet, MANY) == MANY


def test_a_lagging_shard_worker_refuses_although_its_instances_are_idle() -> None:
    """It claims no more tasks below P0 until it has caught up."""
    fleet = Fleet()
    fleet.attach(slots=500, is_elastic=True)
    crowd(fleet, MANY[:LIMIT])
    dispatcher = fleet.worker.node.dispatcher
    dispatcher.follow_lag(20)
    queued = crowd(fleet, MANY[LIMIT:])
    turn(fleet, "eve", priority="P0")
    assert len(queued) < 2 * LIMIT
    assert len(fleet.assigned) == LIMIT + 1

    dispatcher.follow_lag(0)
    fleet.settle()
    assert len(fleet.assigned) == LIMIT + 1 + len(queued)


def test_a_flood_does_not_shut_others_out_of_a_lagging_shard_worker() -> None:
    """One user holds its whole limit and has a queue. Another user's turn starts at once."""
    fleet = Fleet()
    fleet.attach(slots=500, is_elastic=True)
    crowd(fleet, ["eve"] * LIMIT)
    fleet.worker.node.dispatcher.follow_lag(20)
    assert len(crowd(fleet, ["eve"] * 100)) < 2 * LIMIT
    other = turn(fleet, "ann")
    assert [each.task_id for each in fleet.assigned[LIMIT:]] == [other]


def full_fleet() -> Fleet:
    """Return an elastic pool whose only slot has been taken for a while."""
    fleet = Fleet()
    fleet.attach(slots=1, is_elastic=True)
    turn(fleet, "first")
    fleet.wait(5)
    return fleet


def test_p0_is_never_refused() -> None:
    """It queues although no slot is free, and however many of its class are ahead."""
    fleet = full_fleet()
    calls = [turn(fleet, user, priority="P0") for user in MANY]
    fleet.finish()
    assert [fleet.finish() for _ in calls] == calls


def test_only_recent_starts_lengthen_the_queue() -> None:
    """A pool that has stalled accepts the minimum, and one more turn for each that it starts."""
    fleet = full_fleet()
    assert len(crowd(fleet, MANY[:30])) == QUEUE_MIN + 1  # The forecast leaves out the largest backlog.
    fleet.finish()
    accepted = crowd(fleet, MANY[30:])
    assert len(accepted) == 2  # One takes the place of the started turn.


def send_messages(fleet: Fleet, *, count: int) -> None:
    for _ in range(count):
        turn(fleet, "ann", name="chat")


def test_a_users_own_line_counts_only_while_no_slot_is_free() -> None:
    """The turns of a serial task wait for each other, outside the pool's queue."""
    fleet = full_fleet()
    with pytest.raises(TooBusy):
        send_messages(fleet, count=QUEUE_MIN + 1)
    fleet.attach(slots=500, is_elastic=True, names=["chat"])
    fleet.submit("work")  # The owner asks only while some task is queued.
    send_messages(fleet, count=10)


def test_refused_callers_are_told_to_return_at_different_times() -> None:
    """They would otherwise overload the pool again together."""
    fleet = full_fleet()
    crowd(fleet, MANY)
    pauses_s = set()
    for user in ("ann", "bob"):
        with pytest.raises(TooBusy) as refusal:
            turn(fleet, user)
        pauses_s.add(refusal.value.retry_after_s)
    assert len(pauses_s) == 2


def test_every_refusal_without_a_user_counts_as_demand() -> None:
    """Such callers cannot be told apart, so none is taken for a retry."""
    fleet = full_fleet()
    accepted = crowd(fleet, [""] * 10)
    assert sum(fleet.observed["refusal_rate"]) == 10 - len(accepted) > 1
