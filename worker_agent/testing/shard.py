"""The only shard of `AppTester`, whose rows are in memory."""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import key_hash
from worker_agent.cluster.state.writes import Overlay, PendingWrite, item_bytes
from worker_agent.cluster.storage.interface import StateItem, UserSize
from worker_agent.cluster.storage.key_index import IndexedKey, select_page


class MemoryShard:
    """A `Storage` whose writes are durable at once, and as much of a `Reader` as a loaded owner needs."""

    def __init__(self) -> None:
        self.overlay = Overlay()
        self.on_submit: Callable[[Sequence[PendingWrite]], None] = lambda _: None
        self.rows: defaultdict[str, dict[str, StateItem]] = defaultdict(dict)
        self._keys: defaultdict[str, list[str]] = defaultdict(list)
        self._bytes = Counter[str]()
        self._sequence = 0

    def write(self, user: str, rows: Mapping[str, bytes | None]) -> None:
        """Store rows, and delete those whose value is None."""
        self._sequence += 1
        keys = self._keys[user]
        for key, value in rows.items():
            if old := self.rows[user].pop(key, None):
                del keys[bisect_left(keys, key)]
                self._bytes[user] -= item_bytes(key, old.value)
            if value is not None:
                insort(keys, key)
                self.rows[user][key] = StateItem(key, value, self._sequence)
                self._bytes[user] += item_bytes(key, value)

    # Storage

    def submit(self, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]) -> asyncio.Future[None]:
        self.write(user, rows)
        for write in writes:
            self.overlay.drop(write)
        self.on_submit(writes)
        return self.barrier()

    def barrier(self) -> asyncio.Future[None]:
        (done := asyncio.get_running_loop().create_future()).set_result(None)
        return done

    def may_read(self) -> bool:
        return True

    def pending_writes(self, user: str) -> Sequence[asyncio.Future[None]]:
        return ()

    def report_corruption(self, error: CorruptData) -> bool:
        return False

    # Reader

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        return [self.rows[user][key] for key in keys if key in self.rows[user]]

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        start = bisect_left(self._keys[user], max(prefix, from_key))
        return [key for key in self._keys[user][start : start + limit] if key.startswith(prefix)]

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> list[StateItem]:
        return self.get(user, self.keys(user, limit, prefix, from_key))

    def scan_back(self, user: str, before_key: str, prefix: str, limit: int) -> list[StateItem]:
        keys = self._keys[user]
        prefix_end = bisect_right(keys, prefix, key=lambda each: each[: len(prefix)])
        end = min(prefix_end, bisect_left(keys, before_key))
        start = max(bisect_left(keys, prefix), end - limit)
        return self.get(user, keys[start:end][::-1])

    def scan_index(
        self, prefix: str, limit: int, *, after: IndexedKey | None = None, is_reversed: bool = False
    ) -> list[IndexedKey]:
        entries = [IndexedKey(key, user) for user, items in self.rows.items() for key in items]
        return select_page(entries, prefix, limit, after=after, is_reversed=is_reversed)

    def users(self, after: str, limit: int, from_hash: int = 0) -> list[str]:
        start = (key_hash(after) if after else from_hash, after)
        places = sorted((key_hash(user), user) for user, items in self.rows.items() if items)
        return [user for hashed, user in places if (hashed, user) > start][:limit]

    def total_bytes(self) -> int:
        return self._bytes.total()

    def size(self, user: str, *, is_exact: bool = True) -> UserSize:
        return UserSize(len(self.rows[user]), self._bytes[user])

    def size_before(self, user: str, end_key: str) -> UserSize:
        keys = self._keys[user][: bisect_left(self._keys[user], end_key)]
        sizes = [item_bytes(item.key, item.value) for item in self.get(user, keys)]
        return UserSize(len(sizes), sum(sizes))

    def transaction(self) -> AbstractContextManager[None]:
        return nullcontext()

    def snapshot(self) -> AbstractContextManager[MemoryShard]:
        frozen = MemoryShard()
        for user, items in self.rows.items():
            frozen.rows[user] = dict(items)
            frozen._keys[user] = list(self._keys[user])
        frozen._bytes = self._bytes.copy()
        frozen._sequence = self._sequence
        return nullcontext(frozen)

    def applied(self) -> int:
        return self._sequence
