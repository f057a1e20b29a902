"""How a partition's task records are laid out in its shard.

    open/ID              an unfinished task
    done/ID              a finished task
    dead/ID              "FINISHED_MS PRIORITY BYTES USER" of a dead letter
    finished/TIME/ID     the ids that finished in one commit, for listing; TIME counts down
    forwarded/TIME/ID    the same for pipeline stages, which are kept longer because they lead to the item's outcome
    expired/TIME/ID      the same for one expired task, so that a replay can remove it
    age/INDEX/TIME/ID    "BYTES ID..." for each row of these three indexes, for deletion; TIME counts up
    history_bytes        the sum of those BYTES, written by the commits that change it

The tasks of a user who fills much of the history are *surplus*, and go first when it is over its budget. Their age rows
are under age/surplus-INDEX, and `surplus_bytes` is their part of the sum.

The rows of one task always change atomically. A turn is one commit unless it is very large.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from itertools import product
from typing import NamedTuple

from cachetools import LRUCache

from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.options import DAY_S
from coordinator.features.tasks.model import BATCH_TASKS_MAX, FINAL_STATES, Priority, batches
from worker_agent.state.embedded import RecordStore
from worker_agent.tasks.dispatcher.decisions.holdings import Holding
from worker_agent.tasks.dispatcher.decisions.lifecycle import CANCELLED, EXPIRED, FAILED, FORWARDED, SUCCEEDED
from worker_agent.tasks.dispatcher.decisions.table import DeadLetter, Turn

OPEN, DONE, DEAD = "open/", "done/", "dead/"
INDEXES = FINISHED_INDEX, FORWARDED_INDEX, EXPIRED_INDEX = "finished/", "forwarded/", "expired/"
AGE, SURPLUS = "age/", "surplus-"
TOTALS = HISTORY_BYTES, SURPLUS_BYTES = "history_bytes", "surplus_bytes"
PAGE_ROWS = 100
TRIMMED_SHARE = 0.9
"""A history that is over its budget shrinks towards this share of it, so that one commit deletes many tasks."""
USER_SHARE = 1 / 8
"""A user's tasks are surplus once its recent ones have this share of the budget."""
SURPLUS_SHARE = 1 / 4
"""Surplus tasks keep this share, so that their callers have time to fetch the results."""
USERS_MAX = 10_000

_INDEX_OF = {SUCCEEDED: FINISHED_INDEX, CANCELLED: FINISHED_INDEX, FORWARDED: FORWARDED_INDEX, EXPIRED: EXPIRED_INDEX}

Rows = dict[str, bytes | None]


class _Group(NamedTuple):
    """Finished tasks that share an index row, and are deleted together."""

    time_ms: int
    prefix: str
    size_bytes: int
    ids: list[str]
    is_surplus: bool

    @classmethod
    def of(cls, index: str, time_ms: int, tasks: Sequence[Task]) -> _Group:
        # Each id is also in its row's key and in two index rows.
        size_bytes = sum(task.ByteSize() + 3 * len(task.id) for task in tasks)
        return cls(time_ms, index, size_bytes, [task.id for task in tasks], tasks[0].is_surplus)

    @classmethod
    def parse(cls, index: str, key: str, value: bytes) -> _Group:
        size_bytes, *ids = value.decode().split()
        return cls(int(key.split("/")[2]), index, int(size_bytes), ids, key.startswith(AGE + SURPLUS))

    def rows(self) -> Rows:
        ids = " ".join(self.ids).encode()
        return {
            f"{self.prefix}{10**14 - self.time_ms:015d}/{self.ids[0]}": ids,
            f"{AGE}{SURPLUS * self.is_surplus}{self.prefix}{self.time_ms:015d}/{self.ids[0]}": b"%d %s"
            % (self.size_bytes, ids),
        }

    def sizes(self) -> dict[str, int]:
        return {HISTORY_BYTES: self.size_bytes, SURPLUS_BYTES: self.size_bytes * self.is_surplus}

    def deletions(self) -> Rows:
        return dict.fromkeys([*self.rows(), *(DONE + task_id for task_id in self.ids)])


class Records:
    """Reads and writes task records. Methods raise the errors of the store."""

    def __init__(self, store: RecordStore, totals: Counter[str], bytes_max: int) -> None:
        self._store = store
        self._totals = totals
        self._bytes_max = bytes_max
        self._recent_bytes = LRUCache[str, int](USERS_MAX)
        """By user. Halved whenever another budget's worth of tasks has finished."""
        self._until_halving_bytes = bytes_max

    @classmethod
    async def load(cls, store: RecordStore, bytes_max: int) -> Records:
        """Take an open store and the history's budget."""
        values = (int(value or 0) for value in await store.read(TOTALS))
        return cls(store, Counter(dict(zip(TOTALS, values, strict=True))), bytes_max)

    @property
    def history_bytes(self) -> int:
        """The size of the finished records, except for dead letters."""
        return self._totals[HISTORY_BYTES]

    async def commit(self, turn: Turn, now_ms: int) -> None:
        """Make a turn's changes durable."""
        changes: dict[str, Rows] = {}
        indexes: dict[str, str] = {}
        growth: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for task_id in turn.removed_dead:
            changes[task_id] = {DONE + task_id: None, DEAD + task_id: None}
        for task_id, task in turn.removed_expired.items():
            group = _Group.of(EXPIRED_INDEX, task.finished_unix_ms, [task])
            changes[task_id] = group.deletions()
            growth[task_id].subtract(group.sizes())
        for task_id, task in turn.changed.items():
            rows = changes.setdefault(task_id, {})
            if task.state not in FINAL_STATES:
                rows[OPEN + task_id] = task.SerializeToString()
                continue
            task.is_surplus = self._charge_user(task)
            rows[OPEN + task_id], rows[DONE + task_id] = None, task.SerializeToString()
            if task.state == FAILED:
                size_bytes = Holding.of(task).size_bytes
                rows[DEAD + task_id] = f"{task.finished_unix_ms} {task.priority} {size_bytes} {task.user}".encode()
            elif task.state == EXPIRED:
                group = _Group.of(EXPIRED_INDEX, task.finished_unix_ms, [task])
                rows |= group.rows()
                growth[task_id].update(group.sizes())
            else:
                indexes[task_id] = FORWARDED_INDEX if task.state == FORWARDED else FINISHED_INDEX
        for batch in batches(changes.items(), lambda item: sum(map(len, filter(None, item[1].values())))):
            rows = {key: value for _, task_rows in batch for key, value in task_rows.items()}
            added = Counter[str]()
            grouped: defaultdict[tuple[str, bool], list[Task]] = defaultdict(list)
            for task_id, _ in batch:
                if task_id in growth:
                    added.update(growth[task_id])
                if task_id in indexes:
                    grouped[indexes[task_id], turn.changed[task_id].is_surplus].append(turn.changed[task_id])
            for (index, _), tasks in grouped.items():
                group = _Group.of(index, now_ms, tasks)
                rows |= group.rows()
                added.update(group.sizes())
            await self._write(rows, added)

    async def delete(self, tasks: Sequence[Task]) -> None:
        """Delete tasks ahead of their time. They leave their index rows too, because new tasks may get their ids."""
        rows: Rows = {prefix + task.id: None for task in tasks for prefix in (OPEN, DONE, DEAD)}
        sizes, added = {task.id: _Group.of("", 0, [task]).size_bytes for task in tasks}, Counter[str]()
        places = {(_INDEX_OF.get(task.state), task.is_surplus, task.finished_unix_ms) for task in tasks}
        for index, is_surplus, time_ms in places:
            if index is None:
                continue
            async for key, value in scan_rows(self._store, f"{AGE}{SURPLUS * is_surplus}{index}{time_ms:015d}/"):
                old = _Group.parse(index, key, value)
                rows |= dict.fromkeys(old.rows())
                added.subtract(old.sizes())
                if ids := [each for each in old.ids if each not in sizes]:
                    new = old._replace(ids=ids, size_bytes=old.size_bytes - sum(sizes.get(each, 0) for each in old.ids))
                    rows |= new.rows()
                    added.update(new.sizes())
        await self._write(rows, added)

    def _charge_user(self, task: Task) -> bool:
        """Count a finished task, and return whether it is surplus."""
        recent, size_bytes = self._recent_bytes, task.ByteSize()
        before_bytes = recent.get(task.user, 0)
        recent[task.user] = before_bytes + size_bytes
        self._until_halving_bytes -= size_bytes
        if self._until_halving_bytes <= 0:
            self._until_halving_bytes = self._bytes_max
            recent.update({user: used_bytes // 2 for user, used_bytes in recent.items()})
        return before_bytes > USER_SHARE * self._bytes_max

    async def _write(self, rows: Rows, added: Mapping[str, int]) -> None:
        for name, added_bytes in added.items():
            if added_bytes:
                self._totals[name] += added_bytes
                rows[name] = b"%d" % total if (total := self._totals[name]) else None
        await self._store.commit(rows)

    async def read(self, keys: Sequence[str]) -> dict[str, Task]:
        """Return the tasks that exist under the given row keys, by id."""
        values = filter(None, await self._store.read(keys) if keys else ())
        return {task.id: task for task in map(Task.FromString, values)}

    async def find(self, task_ids: Iterable[str]) -> dict[str, Task]:
        """Return the tasks that exist, finished or not, by id."""
        return await self.read([prefix + task_id for task_id in task_ids for prefix in (OPEN, DONE)])

    async def unfinished(self) -> AsyncIterator[Task]:
        """Yield all unfinished tasks in no particular order."""
        async for _, value in scan_rows(self._store, OPEN):
            yield Task.FromString(value)

    async def dead_letters(self) -> dict[str, DeadLetter]:
        """Return the index of dead letters."""
        letters = {}
        async for key, value in scan_rows(self._store, DEAD):
            task_id, (finished_ms, priority, size_bytes, user) = key.removeprefix(DEAD), value.decode().split(" ", 3)
            holding = Holding(sys.intern(user), int(size_bytes))
            letters[task_id] = DeadLetter(int(finished_ms), Priority(int(priority)), holding)
        return letters

    async def newest_ids(self, index: str, limit: int, since_ms: int = 0, until_ms: int = 0) -> list[str]:
        """Return up to `limit` ids from an index of tasks that finished in a period, most recently finished first."""
        first, last = (f"{index}{max(0, 10**14 - at_ms):015d}" for at_ms in (until_ms or 10**14, since_ms - 1))
        found: list[tuple[str, str]] = []
        after = first
        while len(found) < limit and after < last and (page := await self._store.scan(index, after, PAGE_ROWS)):
            found += [(key, each) for key, value in page if key < last for each in reversed(value.decode().split())]
            after = page[-1][0]
            await asyncio.sleep(0)
        return [task_id for _, task_id in sorted(found, key=lambda item: item[0])[:limit]]

    async def oldest_ids(self, index: str, limit: int, since_ms: int) -> list[str]:
        """Return up to `limit` ids from an index of tasks that finished from `since_ms` on, earliest first."""
        found: list[tuple[int, str]] = []
        for prefix in (AGE + index, AGE + SURPLUS + index):
            enough, after = len(found) + limit, f"{prefix}{min(since_ms, 10**14):015d}"
            while len(found) < enough and (page := await self._store.scan(prefix, after, PAGE_ROWS)):
                found += [
                    (group.time_ms, each) for group in (_Group.parse(index, *row) for row in page) for each in group.ids
                ]
                after = page[-1][0]
                await asyncio.sleep(0)
        return [task_id for _, task_id in sorted(found)[:limit]]

    async def trim(self, before_ms: int) -> bool:
        """Delete one batch of finished tasks, oldest first, and return whether more may be due.

        A task goes if it finished by `before_ms`, or while the history is over its budget. Dead letters stay.
        """
        bytes_max = self._bytes_max
        excess_bytes = self.history_bytes - TRIMMED_SHARE * bytes_max if self.history_bytes > bytes_max else 0
        spare_bytes = self._totals[SURPLUS_BYTES] - SURPLUS_SHARE * bytes_max
        kinds = [SURPLUS, ""]
        if excess_bytes and spare_bytes > 0:
            kinds, excess_bytes = [SURPLUS], min(excess_bytes, spare_bytes)
        oldest: list[_Group] = []
        for kind, index in product(kinds, INDEXES):
            limit_ms = math.inf if excess_bytes else before_ms - (DAY_S * 1000 if index == FORWARDED_INDEX else 0)
            if await _oldest(self._store, kind, index, limit_ms, 1):  # Usually nothing is due.
                oldest += await _oldest(self._store, kind, index, limit_ms, PAGE_ROWS)
        groups: list[_Group] = []
        is_over_budget, tasks = excess_bytes > 0, 0
        # Beyond one page, an index may have older rows than those that were read from the others.
        for group in sorted(oldest, key=lambda group: group.time_ms)[:PAGE_ROWS]:
            if tasks >= BATCH_TASKS_MAX or (is_over_budget and excess_bytes <= 0):
                break
            groups.append(group)
            tasks, excess_bytes = tasks + len(group.ids), excess_bytes - group.size_bytes
        if groups:
            rows: Rows = {key: None for group in groups for key in group.deletions()}
            await self._write(rows, {name: -sum(group.sizes()[name] for group in groups) for name in TOTALS})
        return len(oldest) >= PAGE_ROWS or tasks >= BATCH_TASKS_MAX


async def _oldest(store: RecordStore, kind: str, index: str, before_ms: float, limit: int) -> list[_Group]:
    groups = (_Group.parse(index, key, value) for key, value in await store.scan(AGE + kind + index, "", limit))
    return [group for group in groups if group.time_ms <= before_ms]


async def scan_rows(store: RecordStore, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
    after = ""
    while page := await store.scan(prefix, after, PAGE_ROWS):
        for row in page:
            yield row
        after = page[-1][0]
        await asyncio.sleep(0)  # The embedded store never suspends, and heartbeats share this loop.
