"""Find a task's descendants, to cancel them or to add up their tokens.

A parent records each child in its journal before it submits it, so a sealed journal lists them all. The parent stays
SEALING until they have ended, so the next dispatcher repeats whatever is left. A cancelled child passes the
cancellation on in the same way. The journal of a child that has ended otherwise is searched from here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Protocol, TypeVar

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, TaskNotFound, UserErased
from coordinator.common.model.options import DAY_S
from coordinator.common.runtime.backoff import Backoff
from coordinator.features.tasks import model
from coordinator.features.tasks.children import Child
from worker_agent.tasks.dispatcher.decisions import lifecycle
from worker_agent.tasks.journal.layout import STEPS, Address
from worker_agent.tasks.journal.store import Journals

T = TypeVar("T")

CONCURRENT_CALLS = 50
FENCED_MS = 366 * DAY_S * 1000
"""How much later than its parent's cancellation a child may arrive and still find its journal closed."""
_ENDED = model.FINAL_STATES | {lifecycle.TAKEN}
"""A taken message ends with its taker, which may not be a descendant, so nobody waits for it."""


class Definitions(Protocol):
    """The part of the catalog cache that finds a child's pool."""

    async def get(self, is_complete: Callable[[Catalog], bool], /) -> Catalog: ...


class Relatives(Protocol):
    """The part of the router that reaches tasks in any pool."""

    @property
    def catalog(self) -> Definitions: ...

    async def cancel(self, task_id: str) -> Task: ...

    async def stages(self, task_id: str) -> list[Task]: ...


class Descendants:
    """Reaches the descendants that are not detached. `secret` is the key from which task ids derive."""

    def __init__(self, router: Relatives, journals: Journals, secret: bytes) -> None:
        self._router = router
        self._journals = journals
        self._secret = secret

    async def add_tokens(self, task: Task) -> Task:
        """Return a record whose tokens include those that its descendants have reported. Raises in an outage."""
        total, pending = copy(task), await self._children(task)

        async def visit(child: Task) -> None:
            with suppress(TaskNotFound):  # It was refused, or has another of its possible ids.
                for stage in await self._router.stages(child.id):
                    total.tokens += stage.tokens
                    total.output_tokens += stage.output_tokens
                    pending.extend(await self._children(stage))

        while batch := pending[-CONCURRENT_CALLS:]:
            del pending[-CONCURRENT_CALLS:]
            await asyncio.gather(*map(visit, batch))
        return total

    async def cancel(self, task: Task) -> None:
        """Return once the descendants of a task with a sealed journal have ended. Waits through outages."""
        parents = [task]
        if task.pipeline.stage:
            with suppress(TaskNotFound):
                parents = await _persist(partial(self._router.stages, task.id))
        while parents:
            # Newest first, and all before any wait, so that the slot of one does not go to a queued sibling.
            children = (await _persist(partial(self._children, parents.pop())))[::-1]
            await _each(self._cancel, children)
            parents += [stage for stages in await _each(self._finish, children) for stage in stages]

    async def _children(self, parent: Task) -> list[Task]:
        """Return the id, name, user and generation of each child that is not detached."""
        address = Address.of(parent.id, parent.user)
        head, _ = await self._journals.head(address)
        found: dict[Child, None] = {}
        after = 0
        while after < head.steps and (page := await self._journals.read(address, head, STEPS, after)):
            found |= {child: None for entry in page if (child := Child.of(entry)) and not child.is_detached}
            after = page[-1].index
            await asyncio.sleep(0)
        if not found:
            return []
        names = [TaskSubmission(name=name) for name in {child.name for child in found}]
        catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, names))
        # A submission for another user is recorded even if it is then refused.
        is_confined = parent.name in catalog.tasks and not catalog.tasks[parent.name].cross_user
        children: list[Task] = []
        for child in found:
            if child.user == parent.user or not is_confined:
                generation = parent.generation if child.user == parent.user else self._journals.clock.wall_ms()
                children += [
                    Task(id=each, name=child.name, user=child.user, generation=generation)
                    for each in child_ids(child, parent.id, head.submitted_unix_ms, catalog, self._secret)
                ]
            await asyncio.sleep(0)
        return children

    async def _cancel(self, child: Task) -> None:
        try:
            await self._router.cancel(child.id)
        except TaskNotFound:  # Its submission may be on its way, so make sure that it cannot run.
            closing = Task(id=child.id, user=child.user, generation=child.generation, closing_state=lifecycle.CANCELLED)
            closing.error, closing.run_unix_ms = lifecycle.CANCEL_REASON, self._journals.clock.wall_ms() + FENCED_MS
            with suppress(UserErased):
                await self._journals.seal(closing)

    async def _finish(self, child: Task) -> list[Task]:
        """Wait until a child has ended. Return its stages whose children have not been cancelled."""
        backoff = Backoff(0.02, 1.0)
        try:
            while (stages := await self._router.stages(child.id))[-1].state not in _ENDED:
                if not stages[-1].cancel_requested:
                    await self._router.cancel(child.id)
                await asyncio.sleep(backoff.next_s())
        except TaskNotFound:
            return [child]
        is_done = len(stages) == 1 and stages[0].state == lifecycle.CANCELLED and not stages[0].HasField("pipeline")
        return (
            []
            if is_done
            else [Task(id=each.id, name=each.name, user=each.user, generation=each.generation) for each in stages]
        )


def child_ids(child: Child, parent_id: str, submitted_ms: int, catalog: Catalog, secret: bytes) -> list[str]:
    """Return the ids that a child may have. If its definition has been deleted, that is one in each pool."""
    key = f"{parent_id}.{submitted_ms}/{child.key}"
    submission = TaskSubmission(name=child.name, user=child.user, parent_id=parent_id, idempotency_key=key)
    if model.defines_all(catalog, [submission]):
        partitions = model.possible_partitions(submission, catalog)
    else:
        partitions = [model.partition_in(pool, submission, catalog) for pool in catalog.partitions]
    return [model.new_task_id(submission, partition, secret) for partition in partitions]


async def _each(call: Callable[[Task], Awaitable[T]], tasks: list[Task]) -> list[T]:
    results: list[T] = []
    for start in range(0, len(tasks), CONCURRENT_CALLS):
        batch = tasks[start : start + CONCURRENT_CALLS]
        results += await asyncio.gather(*(_persist(partial(call, each)) for each in batch))
    return results


async def _persist(call: Callable[[], Awaitable[T]]) -> T:
    backoff = Backoff(0.05, 5.0)
    while True:
        try:
            return await call()
        except TaskNotFound:
            raise
        except CoordinatorError:
            await asyncio.sleep(backoff.next_s())
