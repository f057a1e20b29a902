"""List the tasks that have open questions, in memory or not. No I/O.

A task has an entry in an index exactly if `TaskRow.question_indexes` names it. Both are written in the same batch.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.owner import questions
from worker_agent.tasks.owner.store.rows import INDEX, token_of
from worker_agent.tasks.owner.store.tenant import Tenant

# There are two indexes, because users leave many more questions unanswered than staff do.
ASKS_USER = f"{INDEX}asks-user/"
ASKS_STAFF = f"{INDEX}asks-staff/"


def update(tenant: Tenant, row: TaskRow) -> None:
    """Add and remove a task's entries to match its questions. Call it before the row is written."""
    task = row.task
    wanted = []
    if questions.unanswered(task):
        wanted.append(ASKS_USER)
    if questions.unanswered_by_staff(task):
        wanted.append(ASKS_STAFF)
    for prefix in set(wanted).symmetric_difference(row.question_indexes):
        key = f"{prefix}{task.sequence:014x}/{token_of(task.id)}"
        tenant.put(key, b"" if prefix in wanted else None)
    row.question_indexes[:] = wanted
