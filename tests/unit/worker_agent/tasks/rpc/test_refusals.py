"""An owner counts the refusals that routers report like its own."""

from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import ReportRefusalsRequest
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.scope import Scope
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.rpc.callers import Caller
from worker_agent.tasks.rpc.refusals import count_refusals


def report(fleet: Fleet, *users: str, **fields: Any) -> None:
    request = ReportRefusalsRequest(**{"name": "work", "users": users, **fields})
    count_refusals(fleet.worker.owner, request, Caller("token", "token/web", Scope(tasks=frozenset({"work", "gone"}))))


def test_a_users_retries_count_once_and_turns_without_a_user_each_time(fleet: Fleet) -> None:
    report(fleet, "ann", "ann", "bob", "")
    report(fleet, "ann", "")
    assert sum(fleet.observed["request_rate"]) == sum(fleet.observed["refusal_rate"]) == 4


@pytest.mark.parametrize(
    ("user", "fields", "error"),
    [
        ("ann", {"name": "chat"}, Forbidden),
        ("ann", {"name": "gone"}, InvalidRequest),
        ("ann", {"priority": 99}, InvalidRequest),
        ("a" * 100_000, {}, InvalidRequest),
    ],
    ids=["a task outside the scope", "an unknown task", "an unknown class", "an invalid user"],
)
def test_a_turn_that_could_not_have_been_submitted_is_no_demand(
    fleet: Fleet, user: str, fields: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        report(fleet, user, **fields)
    assert not fleet.observed["refusal_rate"]
