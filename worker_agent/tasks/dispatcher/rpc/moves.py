"""Send a submission to the right pool after a deployment has moved its name.

A task's id names its pool, and the rest of the id is the same in every pool. A repeated submission goes to the pool
that has its record or journal. Any other goes to the name's current pool, even if the caller's catalog is stale.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, Overloaded
from coordinator.common.runtime.grpc_errors import encode_error
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.store import Journals


async def redirect(
    tasks: Mapping[int, TaskSubmission], partition: str, router: TaskRouter, journals: Journals
) -> dict[int, SubmitOutcome]:
    """Pass on the authorized submissions that belong to another partition, and return their outcomes or errors."""
    catalog = router.catalog.current
    candidates = {index: ids for index, task in tasks.items() if (ids := _candidate_ids(task, partition, catalog))}
    if not candidates:
        return {}
    names = {tasks[index].name for index in candidates}
    states = await router.states([each for _, *former in candidates.values() for each in former], names)
    outcomes: dict[int, SubmitOutcome] = {}

    async def locate(task: TaskSubmission, current: str, *former: str) -> str:
        for task_id in former:
            if task_id not in states:
                raise Overloaded(f"cannot check whether the former pool of {task.name} has this task; try again later")
            if states[task_id] or (await journals.head(Address.of(task_id, task.user)))[1]:
                return task_id
        return current

    async def place(indexes: list[int]) -> None:
        for index in indexes:
            task = tasks[index]
            try:
                task.id = await locate(task, *candidates[index])
                if model.task_partition(task.id) != partition:
                    outcomes[index] = await router.requeue(task)
            except CoordinatorError as error:
                outcomes[index] = SubmitOutcome(error=encode_error(error))

    lines: dict[str | int, list[int]] = {}
    for index in candidates:  # A user's tasks stay in order.
        lines.setdefault(tasks[index].user or index, []).append(index)
    await asyncio.gather(*map(place, lines.values()))
    return outcomes


def _candidate_ids(task: TaskSubmission, partition: str, catalog: Catalog) -> list[str]:
    """Return a task's id in its current pool and in each former one; nothing if it can only be here."""
    if not model.former_pools(catalog, task.name) or not model.defines_all(catalog, [task]):
        return []
    partitions = model.possible_partitions(task, catalog)
    if not task.idempotency_key and partitions[0] == partition:  # A nonce is repeated only to the same partition.
        return []
    return [f"{each}.{task.id.rpartition('.')[2]}" for each in partitions]
