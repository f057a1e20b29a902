"""What a hostile stateless instance can do with the task that it holds."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, TASK_PRIORITY_P4
from coordinator.api.v1.dispatch_pb2 import AttemptMessage, InstanceFrame
from coordinator.apps.schedules.model import define
from coordinator.common.model.errors import Forbidden, InvalidRequest, TaskNotFound
from coordinator.common.model.keys import GENERATION_KEY, SCHEDULE_STATUS_PREFIX
from coordinator.fleet.tasks.waits import new_signal
from tests.support.drivers.owner import Attempt, Fleet
from worker_agent.tasks.owner.store.rows import LIVE, TOTALS


@pytest.fixture
def attempt(fleet: Fleet) -> Attempt:
    """Return an attempt of Ann, whose class is limited. The task `second` can act for other users."""
    fleet.catalog.tasks["second"].cross_user = True
    fleet.attach(slots=5, is_stateless=True)
    fleet.submit(user="ann", priority_max=TASK_PRIORITY_P4)
    return fleet.assigned[0]


@pytest.mark.parametrize(
    "write",
    [
        *({"changes": {"mutations": [{"key": key, "put": b""}]}} for key in (TOTALS, GENERATION_KEY)),
        {"changes": {"mutations": [{"key": SCHEDULE_STATUS_PREFIX + "a", "delete": True}]}},
        {"changes": {"schedules": {"a": b"\xff"}}},
        {"changes": {"children": [{"submission": {"name": "work", "user": "bob"}}]}},
        {"changes": {"children": [{"submission": {"name": "second", "user": "ann"}}]}},
        {"result": {"outcome": 99}},
        {"result": {"outcome": "ATTEMPT_OUTCOME_SUCCEEDED"}},
        {"result": {"outcome": "ATTEMPT_OUTCOME_FAILED"}, "is_lazy": True},
        {"outputs": [{"kind": "retraction", "value": "[-1]"}]},
    ],
)
def test_a_forbidden_write_fails_only_its_task(fleet: Fleet, attempt: Attempt, write: dict[str, Any]) -> None:
    """It creates no other task."""
    attempt.write(**write)
    assert (fleet.states(attempt.task_id), fleet.assigned) == ("failed", [])


@pytest.mark.parametrize(
    "request_fields",
    [
        {"read": {"keys": [TOTALS]}},
        {"scan": {"prefix": LIVE, "include_hidden": True}},
        {"child": {"submission": {"name": "work", "user": "bob"}}},
        {"child": {"submission": {"name": "work"}}},
        {"child": {"submission": {"name": "second", "user": "ann"}}},
        {"child": {"submission": {"name": "work", "user": "ann", "priority": TASK_PRIORITY_P0}}},
        {},
    ],
)
def test_a_forbidden_request_is_refused(attempt: Attempt, request_fields: dict[str, Any]) -> None:
    """It reaches no hidden row, other user or higher class."""
    with pytest.raises((Forbidden, InvalidRequest)):
        attempt.ask(**request_fields)


def test_another_users_state_and_tasks_do_not_exist_for_it(fleet: Fleet, attempt: Attempt) -> None:
    """It knows the user's name and the task's id."""
    other = fleet.submit(user="bob")
    fleet.assigned[1].write(changes={"mutations": [{"key": "a", "put": b"secret"}]})
    assert not attempt.ask(read={"user": "bob", "keys": ["a"]}).read.items
    for request in ({"result_of": other}, {"signal": {"id": other, "signal": new_signal("go", 1)}}, {"result_of": "x"}):
        with pytest.raises(TaskNotFound):
            attempt.ask(**request)


def test_it_cannot_write_for_another_instances_attempt(fleet: Fleet, attempt: Attempt) -> None:
    """It knows the attempt's id."""
    fleet.attach("evil", is_stateless=True)
    message = AttemptMessage(attempt_id=attempt.held.id, is_unknown=True)
    fleet.worker.node.on_frame(fleet.worker.node.dispatcher.instance("evil"), InstanceFrame(messages=[message]))
    assert fleet.states(attempt.task_id) == "running"


def test_its_children_and_schedules_keep_its_limits(fleet: Fleet, attempt: Attempt) -> None:
    """It cannot forge a child's origin, raise a run's class, or schedule a task that acts for other users."""
    child = fleet.task(attempt.child(schedule="beat", priority_max=TASK_PRIORITY_P0, caller_id="other"))
    assert (child.schedule, child.priority, child.caller_id) == ("", TASK_PRIORITY_P4, attempt.task_id)
    fleet.assigned[1].finish()
    schedules = {name: define(name, None, every_s=60, priority="P0").SerializeToString() for name in ("work", "second")}
    attempt.finish(write={"changes": {"schedules": schedules}})
    fleet.wait(60)
    assert [(each.assignment.name, each.assignment.priority) for each in fleet.assigned] == [("work", TASK_PRIORITY_P4)]


def test_its_pipeline_item_does_not_enter_a_stage_that_acts_for_others(fleet: Fleet, attempt: Attempt) -> None:
    """It chooses that stage's input."""
    item = fleet.submit("line", user="ann")
    fleet.assigned[1].finish()
    assert "cross_user_instances" in fleet.task(item).error
