"""Count the turns that routers have refused in an owner's place. See coordinator/fleet/tasks/turn_gate.py."""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import ReportRefusalsRequest, TaskSubmission
from coordinator.common.model.keys import check_key
from coordinator.fleet.tasks import model
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.rpc.callers import Caller


def count_refusals(owner: Owner, report: ReportRefusalsRequest, caller: Caller) -> None:
    """Count a report's turns as demand. Call this function through `Driver.apply`.

    Raises Forbidden or InvalidRequest unless the caller could have submitted such a turn.
    """
    caller.scope.check(caller.scope.user or report.users[0], report.name)
    priority_max = model.parse_priority(caller.scope.priority_max)
    turn = TaskSubmission(name=report.name, priority=report.priority, priority_max=priority_max)
    for user in report.users:
        if user:
            check_key(user, "user")
        turn.user = user
        entry = owner.acceptance.describe_turn(turn)
        owner.context.dispatcher.pool(entry.pool).admission.count_refusal(entry)
