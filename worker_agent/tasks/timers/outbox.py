"""Forward the delayed children that a turn has committed."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from copy import copy

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import Outbox
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import TASK_STATE_CANCELLED, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, UserErased
from coordinator.features.tasks import model
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.scheduler import Queues, write_rows

LATE_S = 1.0
"""The children of an older row may have been cancelled meanwhile."""
CONCURRENT_READS = 50

_log = logging.getLogger(__name__)


async def forward(journals: Journals, queues: Queues, owner: str, key: str, secret: bytes) -> float:
    """Submit a row's children, and remove those that are accepted. Raises CoordinatorError if it must be repeated."""
    if not (item := await journals.read_key(owner, key)).version:
        return math.inf
    row = Outbox.FromString(item.value)
    elapsed_s = max(0, journals.clock.wall_ms() - row.committed_unix_ms) / 1000
    children = [child for child in row.children if _is_authentic(row, child, secret)]
    if elapsed_s > LATE_S:
        children = await _not_cancelled(journals, children)
    catalog = await queues.catalog.get(lambda catalog: all(_is_in_place(child, catalog) for child in children))
    outcomes = await queues.submit_many([_submission(row, child, elapsed_s, catalog) for child in children])
    remaining: list[TaskSubmission] = []
    for child, outcome in zip(children, outcomes, strict=True):
        if isinstance(outcome, UserErased):
            continue
        if isinstance(outcome, InvalidRequest):  # Only a faulty instance commits a child that was never valid.
            _log.error("dropping task %s, a delayed child of %s: %s", child.id, row.parent_id, outcome)
        elif isinstance(outcome, CoordinatorError):
            remaining.append(copy(child))
            failure = outcome
    if remaining and len(remaining) == len(row.children):
        raise failure
    del row.children[:]
    row.children.extend(remaining)
    mutation = Mutation(put=row.SerializeToString()) if remaining else Mutation(delete=True)
    mutation.key, mutation.expected_version = key, item.version
    await write_rows(journals, owner, [mutation])
    return math.inf


async def _not_cancelled(journals: Journals, children: list[TaskSubmission]) -> list[TaskSubmission]:
    """A cancelled parent seals the journals of children that are not queued, and such a seal does not last for ever."""

    async def is_cancelled(child: TaskSubmission) -> bool:
        with suppress(CoordinatorError):  # Its seal would stop it later.
            return (await journals.head(Address.of(child.id, child.user)))[0].state == TASK_STATE_CANCELLED
        return False

    cancelled: list[bool] = []
    for start in range(0, len(children), CONCURRENT_READS):
        cancelled += await asyncio.gather(*map(is_cancelled, children[start : start + CONCURRENT_READS]))
    return [child for child, is_dropped in zip(children, cancelled, strict=True) if not is_dropped]


def _is_authentic(row: Outbox, child: TaskSubmission, secret: bytes) -> bool:
    """An instance wrote the row. Only a dispatcher that allowed this name, user and parent can have told it the id."""
    child.parent_id = row.parent_id
    if child.idempotency_key and child.id == model.new_task_id(child, child.id.rpartition(".")[0], secret):
        return True
    _log.error("dropping a forged delayed child of task %s", row.parent_id)
    return False


def _is_in_place(child: TaskSubmission, catalog: Catalog) -> bool:
    partition = child.id.rpartition(".")[0]
    return model.defines_all(catalog, [child]) and partition in model.possible_partitions(child, catalog)


def _submission(row: Outbox, child: TaskSubmission, elapsed_s: float, catalog: Catalog) -> TaskSubmission:
    """Submit a child as if it had been queued at the commit, so that a later deployment cannot make it vanish."""
    submission = copy(child)
    for name in ("pipeline", "credential", "is_check", "is_scheduled", "schedule", "on_busy"):
        submission.ClearField(name)
    if model.defines_all(catalog, [child]) and not _is_in_place(child, catalog):  # An instance has changed the prefix.
        submission.ClearField("id")
    submission.is_committed, submission.instance_pool = True, row.instance_pool
    submission.caller_id, submission.priority_max = row.parent_id, row.priority_max
    submission.delay_s = max(0, child.delay_s - elapsed_s)
    if child.deadline_s:
        submission.deadline_s = max(child.deadline_s - elapsed_s, submission.delay_s + 0.001)
    return submission
