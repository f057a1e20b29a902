"""What is refused, and how much one user can hold."""

import json
import math
from typing import Any

import pytest

from coordinator.api.v1.state_pb2 import DescribeUserRequest, Mutation
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model import errors
from coordinator.common.model.errors import QueueFull
from coordinator.common.model.keys import SYSTEM_PREFIX
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.cluster.state import writes

LARGE = json.dumps({"text": "x" * 10_000})


@pytest.fixture
def fleet() -> Fleet:
    return Fleet(TaskSettings(user_bytes_max=20_000, history_bytes_max=100_000))


@pytest.mark.parametrize(
    ("fields", "kind", "message"),
    [
        ({"name": "nope"}, errors.UnknownTask, "known tasks: chat"),
        ({"delay_s": math.nan}, errors.InvalidRequest, "delay_s is nan"),
        ({"delay_s": 2, "deadline_s": 1}, errors.InvalidRequest, "more than delay_s"),
        ({"name": "chat"}, errors.InvalidRequest, "with a user"),
        ({"user": SYSTEM_PREFIX}, errors.InvalidRequest, "reserved"),
        ({"priority": "P6"}, QueueFull, "queue background"),
    ],
)
def test_bad_submissions_get_typed_errors(fields: dict[str, Any], kind: type[Exception], message: str) -> None:
    """Nothing is stored, and a full queue does not affect the others."""
    fleet = Fleet(waiting_max=1)
    fleet.submit(priority="P6")
    with pytest.raises(kind, match=message):
        fleet.submit(**fields)
    fleet.submit()
    assert fleet.worker.rows.sequence == 2


@pytest.mark.parametrize(("name", "limit"), [("work", 100), ("line", 1000)])
def test_one_user_cannot_fill_a_queue_or_a_pipeline(name: str, limit: int) -> None:
    """The others are still accepted, also after a failover."""
    fleet = Fleet(waiting_max=limit)
    ids = [fleet.submit(name, user="ann") for _ in range(90)]
    fleet.failover()
    with pytest.raises(QueueFull, match="full for this user"):
        fleet.submit(name, user="ann")
    fleet.cancel(ids[0])
    for user in ("ann", "bob", "bob", "eve"):
        fleet.submit(name, user=user)


def test_a_full_user_is_refused_and_others_are_not(fleet: Fleet) -> None:
    """The bound survives a failover, leaves room for children, and ends with its cause."""
    fleet.attach()
    ids = [fleet.submit(user="ann", arguments=LARGE, delay_s=each) for each in (60, 0)]
    fleet.failover()
    with pytest.raises(QueueFull, match="user_bytes_max"):
        fleet.submit(user="ann")
    with pytest.raises(QueueFull, match="user_bytes_max"):
        fleet.signal(ids[0], "go")
    fleet.submit(user="bob", arguments=LARGE)
    fleet.assigned[0].child()
    fleet.cancel(ids[0])
    fleet.submit(user="ann")


def test_dead_letters_count_until_they_are_dropped(fleet: Fleet) -> None:
    """Nothing of the user is left afterwards."""
    ids = [fleet.submit(user="ann", arguments=LARGE) for _ in range(2)]
    fleet.attach(slots=2)
    for _ in ids:
        fleet.finish("REJECTED")
    with pytest.raises(QueueFull):
        fleet.submit(user="ann")
    for task_id in ids:
        fleet.on_task(lambda owner, tenant, row: owner.retention.delete(tenant, row), task_id)
    assert not fleet.worker.rows.users("", 1)
    fleet.submit(user="ann")


def test_wake_conditions_cannot_grow_accepted_tasks_without_bound(fleet: Fleet) -> None:
    """An ordinary wait still works."""
    for _ in range(5):
        fleet.submit(user="ann")
    fleet.attach(slots=5)
    names = [f"{number:0100}" for number in range(300)]
    tasks = [fleet.assigned[0].suspend(60, signals=each) for each in [names] * 4 + [["approval"]]]
    assert fleet.states(*tasks) == "waiting waiting failed failed waiting"
    assert "user_bytes_max" in fleet.task(tasks[2]).error


def test_one_journal_cannot_exceed_the_budget(fleet: Fleet) -> None:
    """Its task could never be deleted in time."""
    fleet.attach()
    task = fleet.submit()
    fleet.assigned[0].write(steps=[bytes(100_000)])
    assert (fleet.states(task), "history_bytes_max" in fleet.task(task).error) == ("failed", True)


@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_sleeping_loop_fails_before_it_fills_the_budget(is_suspended: bool) -> None:
    """After a long sleep, each turn is a new attempt. One wait after a large journal is allowed."""
    fleet = Fleet(TaskSettings(history_bytes_max=100_000))
    fleet.attach()
    fleet.submit()
    fleet.assigned[0].write(steps=[bytes(50_000)], changes={})
    assert fleet.states(fleet.finish()) == "succeeded"
    loop = fleet.submit()
    for _ in range(7):
        fleet.assigned[0].write(steps=[bytes(4_500)], changes={})
        if is_suspended and fleet.assigned:
            fleet.assigned[0].suspend(DAY_S)
            fleet.wait(DAY_S)
    assert "waits again" in fleet.task(loop).error


def test_journals_that_grow_stop_only_their_user(fleet: Fleet) -> None:
    """Running tasks cannot fill a shard either, although each is within the budget."""
    fleet.attach(slots=9)
    for user in ["ann"] * 8 + ["bob"]:
        fleet.submit(user=user)
    for _ in range(9):
        for attempt in fleet.assigned[:-1]:
            attempt.write(steps=[bytes(10_000)])
    assert fleet.worker.rows.size("ann").bytes < 4.5 * fleet.settings.history_bytes_max
    fleet.assigned[-1].write(steps=[bytes(10_000)])
    assert fleet.states(fleet.assigned[-1].finish()) == "succeeded"


def test_journals_do_not_count_against_a_users_state(fleet: Fleet) -> None:
    """The changes in a commit still do."""
    fleet.attach()

    def commit(**values: bytes) -> str:
        fleet.submit(user="ann")
        changes = {"mutations": [Mutation(key=key, put=value) for key, value in values.items()]}
        return fleet.states(fleet.finish(write={"steps": [bytes(5000)], "changes": changes}))

    assert commit(x=b"1", y=b"2") == commit(x=b"3") == "succeeded"
    size = writes.describe(DescribeUserRequest(user="ann"), fleet.worker.rows)
    assert (size.keys, size.bytes) == (2, 4)
    assert commit(z=b"1") == commit(x=bytes(2000)) == "failed"


def test_a_task_of_a_full_user_stops_before_its_next_step(fleet: Fleet) -> None:
    """The step would be paid for, and its commit refused like the last one."""
    fleet.attach()
    for key, size_bytes in (("a", 1990), ("b", 100)):
        fleet.submit(user="ann")
        fleet.finish(write={"changes": {"mutations": [Mutation(key=key, put=bytes(size_bytes))]}})
    fleet.submit(user="ann")
    assert fleet.assigned[0].assignment.may_be_full
    with pytest.raises(errors.Refused, match="is full"):
        fleet.assigned[0].ask(checks_room=True)
