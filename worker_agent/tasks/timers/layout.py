"""The rows of schedules and outboxes, which are hidden keys of their user. Pure.

outbox/TOKEN              an Outbox. TOKEN starts with the parent's token prefix.
schedule/definition/NAME  a ScheduleDefinition. A turn replaces or deletes it without reading it.
schedule/status/NAME      a ScheduleStatus. Only shard workers and imports write it.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.schedule_pb2 import Outbox, ScheduleDefinition, ScheduleStatus
from coordinator.api.v1.state_pb2 import Item, Mutation
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.keys import SCHEDULE_PREFIX, SCHEDULE_STATUS_PREFIX, TIMER_PREFIX
from coordinator.features.schedules.status import Rows
from coordinator.features.tasks.model import batches
from worker_agent.storage.interface import StateItem
from worker_agent.tasks.journal.layout import token_prefix

OUTBOX, SCHEDULES = f"{TIMER_PREFIX}outbox/", f"{TIMER_PREFIX}schedule/"
DEFINITION, STATUS = SCHEDULE_PREFIX, SCHEDULE_STATUS_PREFIX


def parse_rows(name: str, items: Mapping[str, Item] | Mapping[str, StateItem]) -> Rows:
    """Pick a schedule's rows from items by key."""
    first, second = items.get(DEFINITION + name), items.get(STATUS + name)
    definition = ScheduleDefinition.FromString(first.value) if first else None
    status = ScheduleStatus.FromString(second.value if second else b"")
    return Rows(name, definition, status, first.version if first else 0, second.version if second else 0)


def replace_rows(old: Rows, definition: ScheduleDefinition | None, status: ScheduleStatus | None) -> list[Mutation]:
    """Return the mutations that replace both rows of a schedule if neither has changed."""
    return [
        _mutation(DEFINITION + old.name, definition, old.definition_version),
        _mutation(STATUS + old.name, status, old.status_version),
    ]


def schedule_name(key: str) -> str:
    """Return the name in the key of a definition or a status."""
    return key.removeprefix(SCHEDULES).partition("/")[2]


def turn_mutations(
    task: TaskAssignment,
    schedules: Mapping[str, ScheduleDefinition | None],
    children: Iterable[TaskSubmission],
    now_ms: int,
) -> list[Mutation]:
    """Return the rows that commit a turn's schedule changes and delayed children."""
    mutations = []
    for name, definition in schedules.items():
        if definition is not None:
            definition.priority_max, definition.changed_unix_ms = task.priority_max, now_ms
        mutations.append(_mutation(DEFINITION + name, definition))
    for batch in batches(children, TaskSubmission.ByteSize):
        row = Outbox(parent_id=task.task_id, priority_max=task.priority_max, committed_unix_ms=now_ms, children=batch)
        mutations.append(_mutation(OUTBOX + token_prefix(task.task_id) + secrets.token_hex(8), row))
    return mutations


def _mutation(
    key: str, row: ScheduleDefinition | ScheduleStatus | Outbox | None, version: int | None = None
) -> Mutation:
    if row is None:
        return Mutation(key=key, delete=True, expected_version=version)
    return Mutation(key=key, put=row.SerializeToString(), expected_version=version)
