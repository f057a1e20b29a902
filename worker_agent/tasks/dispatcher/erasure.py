"""Store a partition's erasures, and delete the records of the erased tasks.

    erased/DIGEST    a user's generation
    purged           `Generations.total` as of the last complete purge

If the `purged` row differs, a purge is due. That resumes an interrupted erasure.
"""

from __future__ import annotations

import asyncio

from coordinator.api.v1.task_pb2 import Task
from worker_agent.state.embedded import RecordStore
from worker_agent.tasks.dispatcher.decisions.generations import user_digest
from worker_agent.tasks.dispatcher.decisions.machine import DispatchMachine
from worker_agent.tasks.dispatcher.records import DONE, OPEN, PAGE_ROWS, Records, scan_rows

ERASED, PURGED = "erased/", "purged"


class Erasures:
    """Its methods raise the errors of the store, and must not overlap other commits."""

    def __init__(self, home: RecordStore, records: Records, machine: DispatchMachine) -> None:
        self.is_purged = asyncio.Event()
        self.is_purged.set()
        self._home = home
        self._records = records
        self._generations = machine.generations
        self._table = machine.table
        self._unsaved: dict[str, bytes | None] = {}
        self._cursors: list[tuple[str, str]] = []
        """What remains to be scanned: a prefix, and the last key seen."""
        self._pass_total = 0

    async def load(self) -> None:
        """Read the generations, and finish any purge that is due. Call this before recovering tasks."""
        async for key, value in scan_rows(self._home, ERASED):
            self._generations.add(key.removeprefix(ERASED), int(value))
        if self._generations.total and await self._home.read([PURGED]) != [b"%d" % self._generations.total]:
            self.is_purged.clear()
        while not self.is_purged.is_set():
            await self.purge_page()
            await asyncio.sleep(0)

    def add(self, user: str, generation: int) -> None:
        """Record a higher generation in memory. Call `save` before committing anything else."""
        self._generations.add(digest := user_digest(user), generation)
        self._unsaved[ERASED + digest] = b"%d" % generation
        self.is_purged.clear()

    async def save(self) -> None:
        """Make the new generations durable."""
        if rows := self._unsaved:
            self._unsaved = {}
            await self._home.commit(rows)

    async def purge_page(self) -> bool:
        """Delete the erased tasks in one page of records, and return whether more is due."""
        if self.is_purged.is_set():
            return False
        if not self._cursors:  # Erasures that arrive during a pass share the next one.
            self._pass_total = self._generations.total
            self._cursors = [(OPEN, ""), (DONE, "")]
        prefix, after = self._cursors.pop()
        if page := await self._home.scan(prefix, after, PAGE_ROWS):
            self._cursors.append((prefix, page[-1][0]))
            tasks = (Task.FromString(value) for _, value in page)
            if erased := [each for each in tasks if self._generations.is_erased(each)]:
                await self._records.delete(erased)
                for task in erased:
                    self._table.pop_dead(task.id)
        if self._cursors or self._pass_total != self._generations.total:
            return True
        await self._home.commit({PURGED: b"%d" % self._pass_total})
        self.is_purged.set()
        return False
