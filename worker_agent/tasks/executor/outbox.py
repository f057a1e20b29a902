"""An attempt's part in schedules and delayed children. The rest is in worker_agent/tasks/timers."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.state_pb2 import Item, Mutation, ScanRequest
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.schedules.rate import runs_per_minute
from coordinator.features.tasks.router import TaskRouter
from worker_agent.sdk.runtime import Changes, Submission
from worker_agent.state.writes import SCAN_ITEMS_MAX
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.layout import DEFINITION, schedule_name, turn_mutations

FORWARD_TIMEOUT_S = 2.0


def child_submission(submission: Submission, parent: TaskAssignment, parent_key: str) -> TaskSubmission:
    """Complete a handler's submission with its parent's id, idempotency key and generation."""
    fields = {name: value for name, value in vars(submission).items() if name != "shares_deadline"}
    child = TaskSubmission(**fields, parent_id=parent.task_id, caller_id=parent.task_id)
    if child.user == parent.user:
        child.generation = parent.generation
    child.idempotency_key = f"{parent_key}/{submission.idempotency_key}"
    return child


async def schedule_rates(journals: Journals, user: str) -> Item:
    """Return the answer to `ListSchedules`."""
    page = await journals.send(ScanRequest(user=user, prefix=DEFINITION, limit=SCAN_ITEMS_MAX, include_hidden=True))
    rates = {schedule_name(item.key): runs_per_minute(item.value) for item in page.items}
    return Item(value=json.dumps(rates).encode())


def outbox_mutations(changes: Changes, task: TaskAssignment, parent_key: str, now_ms: int) -> list[Mutation]:
    """Return the rows that commit a handler's schedule changes and delayed children."""
    schedules = {
        name: ScheduleDefinition.FromString(bytes.fromhex(text)) if text else None
        for name, text in changes.schedules.items()
    }
    children = [child_submission(each, task, parent_key) for each in changes.children.values()]
    return turn_mutations(task, schedules, children, now_ms)


async def forward_early(changes: Changes, task: TaskAssignment, parent_key: str, router: TaskRouter) -> None:
    """Try to queue committed children, so that whoever gets their ids from the parent's result finds them."""
    with suppress(CoordinatorError, TimeoutError):  # The shard's primary forwards them in any case.
        async with asyncio.timeout(FORWARD_TIMEOUT_S):
            await router.submit_many([child_submission(each, task, parent_key) for each in changes.children.values()])
