"""A shard as its primary sees it: a log whose records become durable in order, after a delay.

A failover keeps every record that was acknowledged, and any prefix of the others. The deposed primary may go on for a
while, with the rows that it had. It can neither commit nor confirm a read.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from itertools import islice, takewhile

from coordinator.api.v1.replication_pb2 import Effects
from coordinator.common.model.errors import CorruptData, OutcomeUnknown
from coordinator.common.model.keys import key_hash
from tests.sim.tasks.processes import Process
from worker_agent.storage.interface import StateItem, UserSize

LAST = "\U0010ffff" * 5


class Rows:
    """The part of `Reader` that owners use. ModelStore sorts a user's keys for each read, which is too slow here."""

    transaction = nullcontext

    def __init__(self) -> None:
        self.items: dict[str, dict[str, StateItem]] = {}
        self._keys: dict[str, list[str]] = {}
        self._version = 0

    def apply(self, record: Effects, version: int) -> None:
        self._version = version
        items, keys = self.items.setdefault(record.user, {}), self._keys.setdefault(record.user, [])
        for effect in record.effects:
            if effect.HasField("value"):
                if effect.key not in items:
                    insort(keys, effect.key)
                items[effect.key] = StateItem(effect.key, effect.value, version)
            elif items.pop(effect.key, None):
                del keys[bisect_left(keys, effect.key)]

    def copy(self, lo: int, hi: int) -> Rows:
        part = Rows()
        part._version = self._version
        for user in (each for each in self.items if lo <= key_hash(each) < hi):
            part.items[user], part._keys[user] = dict(self.items[user]), list(self._keys[user])
        return part

    def applied(self) -> int:
        return self._version

    def users(self, after: str, limit: int) -> list[str]:
        return sorted(user for user, items in self.items.items() if items and user > after)[:limit]

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        return list(filter(None, map(self.items.get(user, {}).get, keys)))

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        start = bisect_left(keys := self._keys.get(user, []), max(prefix, from_key))
        return list(takewhile(lambda key: key.startswith(prefix), islice(keys, start, start + limit)))

    def scan(self, user: str, from_key: str = "", prefix: str = "", limit: int = 1 << 30) -> list[StateItem]:
        return self.get(user, self.keys(user, limit, prefix, from_key))

    def scan_back(self, user: str, before_key: str, prefix: str, limit: int) -> list[StateItem]:
        return [each for each in reversed(self.scan(user, "", prefix)) if each.key < before_key][:limit]

    def size(self, user: str) -> UserSize:
        return self.size_before(user, LAST)

    def size_before(self, user: str, end_key: str) -> UserSize:
        sizes = [len(key) + len(each.value) for key, each in self.items.get(user, {}).items() if key < end_key]
        return UserSize(len(sizes), sum(sizes))


class Primary:
    """A `HostedShard`. `commit` adds a record to the cluster's history, and returns its version."""

    shard_id, in_sync_count, restoring_from, is_primary = 1, 3, "", True

    def __init__(self, worker: Process, lo: int, hi: int, rows: Rows, commit: Callable[[Effects], int]) -> None:
        self.worker, self.lo, self.hi = worker, lo, hi
        self.reader: Rows | None = rows
        self.is_deposed = False
        self.stalled_until_s = 0.0
        self._kernel, self._commit = worker.kernel, commit
        self._has_leases = self._kernel.rng.random() < 0.7
        self._pending: deque[tuple[Effects | None, asyncio.Future[int]]] = deque()
        """Records and barriers."""

    @property
    def is_serving(self) -> bool:
        return self.reader is not None

    def may_read(self) -> bool:
        return self._has_leases and not self.is_deposed and self._kernel.now_s >= self.stalled_until_s

    def report_corruption(self, error: CorruptData) -> bool:
        raise error

    def barrier(self) -> asyncio.Future[int]:
        return self._enqueue(None)

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        return self._enqueue(Effects.FromString(payload))

    def _enqueue(self, record: Effects | None) -> asyncio.Future[int]:
        self._pending.append((record, future := self.worker.loop.create_future()))
        if self.reader is None:
            self.stop()
        elif len(self._pending) == 1:
            self._replicate()
        return future

    def _replicate(self) -> None:
        delay_s = max(0, self.stalled_until_s - self._kernel.now_s) + self._kernel.delay_s()
        self.worker.loop.call_later(delay_s, self._acknowledge, len(self._pending))

    def _acknowledge(self, count: int) -> None:
        if self.is_deposed or self.reader is None:
            return
        for _ in range(count):
            (record, future), version = self._pending.popleft(), 0
            if record is not None:
                self.reader.apply(record, version := self._commit(record))
            if not future.done():
                future.set_result(version)
        if self._pending:
            self._replicate()

    def depose(self) -> None:
        """Decide which of the records in flight the next primary has."""
        self.is_deposed = True
        for record, _ in list(self._pending)[: self._kernel.rng.randint(0, len(self._pending))]:
            if record is not None:
                self._commit(record)

    def stop(self) -> None:
        """Let the worker learn that it has lost the shard."""
        self.reader = None
        while self._pending:
            if not (future := self._pending.popleft()[1]).done():
                future.set_exception(OutcomeUnknown("the shard stopped serving"))
                future.exception()  # Its caller may have gone.
