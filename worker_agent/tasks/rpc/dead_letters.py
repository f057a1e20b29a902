"""Redrive or drop failed and expired tasks, and resume paused ones."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import starmap

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import ResolveDeadLettersRequest, ResolveDeadLettersResponse
from coordinator.common.model.errors import Refused
from coordinator.features.tasks import model
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner import listing
from worker_agent.tasks.owner.host import Owners, ranges_of
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.indexes import Index, may_have_tasks
from worker_agent.tasks.owner.store.live import LiveTask

CONCURRENT_HOMES = 50


class Resolution:
    """One ResolveDeadLetters request on this worker's owners."""

    def __init__(self, owners: Owners, request: ResolveDeadLettersRequest) -> None:
        self._owners = owners
        self._driver = owners.driver
        self._request = request
        self._index = Index.EXPIRED if request.expired else Index.FAILED
        self._response = ResolveDeadLettersResponse()
        self._refusals: list[Refused] = []

    def resolve(self, owner: Owner, home: Home, row: TaskRow) -> None:
        """Resolve one task, or skip it if it is neither a dead letter, expired nor paused. Call it in the driver."""
        row = owner.table.current(home, row)
        if self._request.keep_replies:
            self._keep_replies(owner, home, row)
        elif row.task.state in model.REDRIVABLE_STATES:
            try:
                if self._request.drop:
                    owner.retention.delete(home, row)
                else:
                    owner.redrive(home, row)
                self._response.count += 1
            except Refused as error:
                self._refusals.append(error)
            home.cut()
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
            await self._keep_all_replies(owners)
            return
        if self._request.paused:
            for pool in self._owners.node.dispatcher.pools.values():
                for entry in pool.obstacles.paused:
                    self._resume(entry)
            return
        homes = [
            (owner, home)
            for owner in owners
            for home in owner.homes.by_name.values()
            if may_have_tasks(home, self._index)
        ]
        for start in range(0, len(homes), CONCURRENT_HOMES):
            await asyncio.gather(*starmap(self._resolve_home, homes[start : start + CONCURRENT_HOMES]))

    def finish(self) -> ResolveDeadLettersResponse:
        """Return the response, or raise the first refusal. It has not kept the other tasks from being resolved."""
        if self._refusals:
            raise self._refusals[0]
        return self._response

    async def _resolve_home(self, owner: Owner, home: Home) -> None:
        after = ""
        while True:  # Each page is durable before the next one is read.
            after = await self._driver.ask(home, partial(self._resolve_page, owner, home, after), is_change=True)
            if not after:
                return

    def _resolve_page(self, owner: Owner, home: Home, after: str) -> str:
        """Resolve a page of the index, and return where the next one starts, or ""."""
        rows, next_after = owner.queries.index_page(home, self._index, after)
        for row in rows:
            if self._matches(row.task.pool, model.CLASSES[row.task.priority].queue):
                self.resolve(owner, home, row)
        return next_after

    async def _keep_all_replies(self, owners: Sequence[Owner]) -> None:
        """Let the tasks go on that are paused with the request's difference. An owner has them all in memory."""
        paused = {entry for pool in self._owners.node.dispatcher.pools.values() for entry in pool.obstacles.paused}
        tasks = [(owner, entry) for owner in owners for entry in owner.table.entries.values() if entry in paused]
        for start in range(0, len(tasks), CONCURRENT_HOMES):
            await asyncio.gather(*starmap(self._keep_replies_if_same, tasks[start : start + CONCURRENT_HOMES]))

    async def _keep_replies_if_same(self, owner: Owner, entry: LiveTask) -> None:
        def change() -> None:
            row = owner.table.row(entry.home, entry.id)
            # It may have gone on or ended since it was listed.
            is_paused = row and row.task.pauses and row.task.state not in model.FINAL_STATES
            if row and is_paused and row.task.difference.id == self._request.difference_id:
                self._keep_replies(owner, entry.home, row)

        await self._driver.ask(entry.home, change, is_change=True)

    def _keep_replies(self, owner: Owner, home: Home, row: TaskRow) -> None:
        try:
            owner.keep_replies(home, row)
            self._response.count += 1
        except Refused as error:
            self._refusals.append(error)

    def _resume(self, entry: QueueEntry) -> None:
        if self._matches(entry.pool, entry.queue):
            self._driver.apply(entry.owner.resume, entry)
            self._response.count += 1

    def _matches(self, pool: str, queue: str) -> bool:
        return self._request.pool in ("", pool) and self._request.queue in ("", queue)
