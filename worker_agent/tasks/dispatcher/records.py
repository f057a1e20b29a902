"""How a partition's task records are laid out in its record stores.

    open/ID              an unfinished task
    done/ID              a finished task
    dead/ID              "FINISHED_MS PRIORITY" of a dead letter
    finished/TIME/ID     the ids that finished in one commit, for listing and expiry; TIME counts down
    forwarded/TIME/ID    the same for pipeline stages, which are kept longer because they lead to the item's outcome

The rows of one task always change atomically. A turn is one commit per store unless it is very large.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence

from coordinator.api.v1.task_pb2 import Task
from coordinator.features.tasks.model import BATCH_TASKS_MAX, CLASSES, FINAL_STATES, Priority, batches
from worker_agent.tasks.backends.interface import RecordStore
from worker_agent.tasks.dispatcher.lifecycle import FAILED, FORWARDED
from worker_agent.tasks.dispatcher.table import DeadLetter, Turn

OPEN, DONE, DEAD = "open/", "done/", "dead/"
FINISHED_INDEX, FORWARDED_INDEX = "finished/", "forwarded/"
PAGE_ROWS = 100

Rows = dict[str, bytes | None]


def _index_key(index: str, time_ms: int) -> str:
    return f"{index}{10**14 - time_ms:015d}/"


class Records:
    """Reads and writes task records. Methods raise the errors of the stores."""

    def __init__(self, stores: Mapping[str, RecordStore]) -> None:
        """Take the open store of each queue that is online. Queues may share a store."""
        self._by_queue = stores
        self.stores = list(dict.fromkeys(stores.values()))

    async def commit(self, turn: Turn, now_ms: int) -> None:
        """Make a turn's changes durable."""
        changes: defaultdict[RecordStore, dict[str, Rows]] = defaultdict(dict)
        indexes: dict[str, str] = {}
        for task_id, letter in turn.removed_dead.items():
            changes[self._store(letter.priority)][task_id] = {DONE + task_id: None, DEAD + task_id: None}
        for task_id, task in turn.changed.items():
            rows = changes[self._store(task.priority)].setdefault(task_id, {})
            if task.state not in FINAL_STATES:
                rows[OPEN + task_id] = task.SerializeToString()
                continue
            rows[OPEN + task_id], rows[DONE + task_id] = None, task.SerializeToString()
            if task.state == FAILED:
                rows[DEAD + task_id] = b"%d %d" % (task.finished_unix_ms, task.priority)
            else:
                indexes[task_id] = FORWARDED_INDEX if task.state == FORWARDED else FINISHED_INDEX
        for store, by_task in changes.items():
            for batch in batches(by_task.items(), lambda item: sum(map(len, filter(None, item[1].values())))):
                rows = {key: value for _, task_rows in batch for key, value in task_rows.items()}
                for index in (FINISHED_INDEX, FORWARDED_INDEX):
                    if ids := [task_id for task_id, _ in batch if indexes.get(task_id) == index]:
                        rows[_index_key(index, now_ms) + ids[0]] = " ".join(ids).encode()
                await store.commit(rows)

    def _store(self, priority: Priority) -> RecordStore:
        return self._by_queue[CLASSES[priority].queue]

    def _owns(self, store: RecordStore, priority: Priority) -> bool:
        """Return False for rows that a queue left behind when it was switched to another backend."""
        return self._by_queue.get(CLASSES[priority].queue) is store

    async def read(self, keys: Sequence[str]) -> dict[str, Task]:
        """Return the tasks that exist under the given row keys, by id."""
        values = [value for store in self.stores if keys for value in await store.read(keys) if value]
        return {task.id: task for task in map(Task.FromString, values)}

    async def find(self, task_ids: Iterable[str]) -> dict[str, Task]:
        """Return the tasks that exist, finished or not, by id."""
        return await self.read([prefix + task_id for task_id in task_ids for prefix in (OPEN, DONE)])

    async def unfinished(self) -> AsyncIterator[Task]:
        """Yield all unfinished tasks in no particular order."""
        for store in self.stores:
            async for _, value in _scan(store, OPEN):
                if self._owns(store, (task := Task.FromString(value)).priority):
                    yield task

    async def dead_letters(self) -> dict[str, DeadLetter]:
        """Return the index of dead letters."""
        letters = {}
        for store in self.stores:
            async for key, value in _scan(store, DEAD):
                finished_ms, priority = map(int, value.split())
                if self._owns(store, Priority(priority)):
                    letters[key.removeprefix(DEAD)] = DeadLetter(finished_ms, Priority(priority))
        return letters

    async def newest_ids(self, index: str, limit: int) -> list[str]:
        """Return up to `limit` task ids from an index, most recently finished first."""
        found: list[tuple[str, str]] = []
        for store in self.stores:
            enough, after = len(found) + limit, ""
            while len(found) < enough and (page := await store.scan(index, after, PAGE_ROWS)):
                found += [(key, task_id) for key, value in page for task_id in reversed(value.decode().split())]
                after = page[-1][0]
                await asyncio.sleep(0)
        return [task_id for _, task_id in sorted(found, key=lambda item: item[0])[:limit]]

    async def delete_expired(self, index: str, before_ms: int) -> bool:
        """Delete one batch of the tasks that finished by `before_ms`. Return whether there were any."""
        has_deleted = False
        for store in self.stores:
            keys: list[str] = []
            for key, value in await store.scan(index, _index_key(index, before_ms), PAGE_ROWS):
                if len(keys) < BATCH_TASKS_MAX:
                    keys += [key, *(DONE + task_id for task_id in value.decode().split())]
            if keys:
                await store.commit(dict.fromkeys(keys))
                has_deleted = True
        return has_deleted


async def _scan(store: RecordStore, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
    after = ""
    while page := await store.scan(prefix, after, PAGE_ROWS):
        for row in page:
            yield row
        after = page[-1][0]
        await asyncio.sleep(0)  # The embedded store never suspends, and heartbeats share this loop.
