"""Redrive or drop failed and expired tasks, and resume paused ones."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import batched, product, starmap

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import ResolveDeadLettersRequest, ResolveDeadLettersResponse
from coordinator.common.model.errors import Refused
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.fleet.tasks import differences, model
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner import lifecycle, listing
from worker_agent.tasks.owner.host import Owners, ranges_of
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.indexes import Index, prefix_of
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.tenant import Tenant

CONCURRENT_TENANTS = 50
RESOLVED_TOGETHER = 25
"""Each task takes about half a millisecond of the event loop."""


def _indexes_of(request: ResolveDeadLettersRequest) -> list[Index]:
    """Return the indexes that list the request's tasks, unless they are in memory."""
    if request.keep_replies:
        return [Index.WAITING]
    return [Index.FAILED, Index.OVER_LIMIT] if request.expired else [Index.FAILED]


class Resolution:
    """Carries out one ResolveDeadLetters request on the shards that this worker owns."""

    def __init__(self, owners: Owners, request: ResolveDeadLettersRequest) -> None:
        self._owners = owners
        self._driver = owners.driver
        self._request = request
        self._response = ResolveDeadLettersResponse()
        self._refusals: list[Refused] = []
        self._budget = LoopBudget()

    def resolve(self, owner: Owner, tenant: Tenant, row: TaskRow) -> None:
        """Redrive, drop or resume one task, or apply `keep_replies` to it, as the request asks.

        Without `keep_replies`, skip a task that is neither a dead letter, expired nor paused. Call this method through
        the `Driver`.
        """
        row = owner.table.current(tenant, row)
        if self._request.keep_replies:
            self._keep_replies(owner, tenant, row)
            tenant.cut()
        elif row.task.state in model.REDRIVABLE_STATES:
            try:
                if self._request.drop:
                    owner.retention.delete(tenant, row)
                else:
                    owner.redrive(tenant, row)
                self._response.count += 1
            except Refused as error:
                self._refusals.append(error)
            tenant.cut()
        elif row.task.pauses and not self._request.drop:
            entry = owner.table.entries.get(row.task.id)
            if entry:
                self._resume(entry)

    async def resolve_all(self) -> None:
        """Resolve every task that matches the request's filters. Raises InvalidRequest."""
        listing.check_queue(self._request.queue)
        owners = await self._owners.confirmed()
        self._response.ranges.extend(ranges_of(owners))
        if self._request.keep_replies:
            await self._keep_replies_in_memory(owners)
        elif self._request.paused:
            for pool in self._owners.node.dispatcher.pools.values():
                for entry in pool.obstacles.paused:
                    self._resume(entry)
            return
        for owner, index in product(owners, _indexes_of(self._request)):
            for group in self._driver.in_groups(owner.tenants.having(prefix_of(index)), CONCURRENT_TENANTS):
                await asyncio.gather(*(self._resolve_tenant(owner, tenant, index) for tenant in group))

    def finish(self) -> ResolveDeadLettersResponse:
        """Return the response, or raise the first task's refusal. The other tasks have been resolved either way."""
        if self._refusals:
            raise self._refusals[0]
        return self._response

    async def _resolve_tenant(self, owner: Owner, tenant: Tenant, index: Index) -> None:
        after = ""
        while True:  # Each page is durable before the next one is read.
            await self._budget.wait()
            read_page = partial(owner.queries.index_page, tenant, index, after)
            rows, after = await self._driver.ask(tenant, read_page, is_change=True)
            for task_ids in batched((row.task.id for row in rows), RESOLVED_TOGETHER, strict=False):
                await self._budget.wait()
                resolve = partial(self._resolve_matching, owner, tenant, index=index, task_ids=task_ids)
                await self._driver.ask(tenant, resolve, is_change=True)
            if not after:
                return

    def _resolve_matching(self, owner: Owner, tenant: Tenant, *, index: Index, task_ids: Sequence[str]) -> None:
        for task_id in task_ids:
            row = owner.table.row(tenant, task_id)
            if row is None or row.index != index:  # It has changed since the index was read.
                continue
            if self._request.expired and index is not Index.WAITING and row.task.state != lifecycle.EXPIRED:
                continue  # It has failed. If it was over budget, its user may have written again since.
            if self._matches(row.task.pool, model.CLASSES[row.task.priority].queue):
                self.resolve(owner, tenant, row)

    async def _keep_replies_in_memory(self, owners: Sequence[Owner]) -> None:
        """Apply `keep_replies` to the tasks in memory, which no index lists. They include all paused tasks."""
        tasks = [
            (owner, entry)
            for owner in owners
            for entry in owner.table.entries.values()
            if differences.may_concern(self._request.difference_id, entry.name)
        ]
        for start in range(0, len(tasks), CONCURRENT_TENANTS):
            await asyncio.gather(*starmap(self._resolve_entry, tasks[start : start + CONCURRENT_TENANTS]))

    async def _resolve_entry(self, owner: Owner, entry: LiveTask) -> None:
        def change() -> None:
            row = owner.table.row(entry.tenant, entry.id)
            if row and row.task.state not in model.FINAL_STATES:  # It may have ended since it was listed.
                self.resolve(owner, entry.tenant, row)

        await self._driver.ask(entry.tenant, change, is_change=True)

    def _keep_replies(self, owner: Owner, tenant: Tenant, row: TaskRow) -> None:
        difference_id = self._request.difference_id
        is_paused_by_it = row.task.pauses and row.task.difference.id == difference_id
        is_named_by_id = not self._request.all
        try:
            if is_named_by_id or is_paused_by_it:
                owner.keep_replies(tenant, row)
                self._response.count += 1
            elif owner.keep_replies_ahead(tenant, row, difference_id):
                self._response.count += 1
        except Refused as error:
            self._refusals.append(error)

    def _resume(self, entry: QueueEntry) -> None:
        if self._matches(entry.pool, entry.queue):
            self._driver.apply(entry.owner.resume, entry)
            self._response.count += 1

    def _matches(self, pool: str, queue: str) -> bool:
        return self._request.pool in ("", pool) and self._request.queue in ("", queue)
