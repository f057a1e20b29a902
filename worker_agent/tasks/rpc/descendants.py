"""Add up what a task and its descendants have used."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from coordinator.common.model.errors import TaskNotFound
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.store import relatives
from worker_agent.tasks.owner.store.rows import PAGE_ROWS

CONCURRENT_VISITS = 50


class Tokens(NamedTuple):
    """A count of model tokens: the total, and the output tokens among them."""

    total: float = 0
    output: float = 0


class _Visit(NamedTuple):
    task_id: str
    after_child: str = ""
    """The id of the child after which the next page of children starts, or "" for the first page."""


async def total_tokens(owners: Owners, router: TaskRouter, task_id: str) -> Tokens:
    """Add up the tokens of all stages of a task and of their descendants, except for detached ones."""
    place = model.task_hash(task_id)
    owner = await owners.at(place)
    pending = [_Visit(task_id)]

    async def count(visit: _Visit) -> Tokens:
        """Return a task's own tokens, and add its children and its next stage to `pending`."""
        with suppress(TaskNotFound):  # It was refused, or has been deleted.
            if model.task_hash(visit.task_id) != place:  # It is another user's, whose owner adds up the rest.
                return Tokens(*await router.total_tokens(visit.task_id))
            tenant, row = owners.driver.apply(owner.find, visit.task_id)
            page = owners.driver.apply(relatives.read_page, tenant, row, visit.after_child)
            pending.extend(_Visit(each.id) for each in page if each.relation is relatives.Relation.CHILD)
            if len(page) == PAGE_ROWS:
                pending.append(_Visit(visit.task_id, after_child=page[-1].id))
            if not visit.after_child:  # The task itself counts with its first page.
                if row.task.next_task_id:
                    pending.append(_Visit(row.task.next_task_id))
                return Tokens(row.task.tokens, row.task.output_tokens)
        return Tokens()

    total = 0.0
    output = 0.0
    while pending:
        batch = pending[-CONCURRENT_VISITS:]
        del pending[-CONCURRENT_VISITS:]
        for tokens in await asyncio.gather(*map(count, batch)):
            total += tokens.total
            output += tokens.output
    return Tokens(total, output)
