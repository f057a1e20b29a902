"""Cache a shard's `Home` objects, and count their tasks that are only on disk. Pure.

1. A home is loaded when it is first used. `release_unused` drops it once nothing refers to it. So a name never has two
   `Home` objects, however long a request or a job keeps one.
2. The dispatcher's counts include the `totals` row of each home, whether or not that is in memory. A new owner adds
   them with `count_page` while it already serves. A home that is loaded before its turn is added then.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskTotals
from coordinator.common.model.errors import CorruptData, NotPrimary, QueueFull
from coordinator.common.model.keys import JOURNAL_PREFIX, key_hash
from worker_agent.cluster.state.limits import journal_bytes
from worker_agent.cluster.state.walks import walk_index, walk_users
from worker_agent.cluster.storage.interface import Reader
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.dispatcher.counts import DELAYED, RestingKey, add_count
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner.store.home import Home, Shard, Unreadable
from worker_agent.tasks.owner.store.rows import TOTALS

COUNTED_PER_PAGE = 100
_SAME_HASH_MAX = 16
"""The most users with the same key hash that a lookup by task id examines. Collisions occur only on purpose."""


class _Counted(NamedTuple):
    """The key under which a count of tasks that are not in memory was reported to the dispatcher."""

    counted_as: str
    user: str
    """The user id for delayed tasks, which count towards their user's share of a queue. Empty for other tasks."""


class Homes:
    """Loads and caches the `Home` of each user or system key in one shard.

    `corrupt` maps the names of the homes that must not be read to their errors.
    """

    def __init__(self, shard: Shard, dispatcher: Dispatcher, corrupt: Mapping[str, CorruptData]) -> None:
        self._shard = shard
        self._dispatcher = dispatcher
        self._corrupt = corrupt
        self._is_closed = False
        self.by_name: dict[str, Home] = {}
        self.by_hash: dict[int, list[Home]] = {}
        """The loaded homes by key hash, for lookups by task id. Two homes may have the same hash."""
        self.gate = Home(JOURNAL_PREFIX, shard)
        """A placeholder `Home` without rows, for reads and replies that concern no single user.

        Its `later` is a read barrier: the callback runs once this worker is confirmed to still be the shard's primary.
        """
        self.stored_bytes = 0
        """An estimate of the size of the shard's tasks, which errs on the high side. A sweep corrects it."""
        self.on_over_budget: Callable[[], None] = lambda: None
        """Called when a task ends while `stored_bytes` exceeds tasks.history_bytes_max."""
        self.is_counted = False
        """Whether the stored task counts of all homes have been reported to the dispatcher since the takeover."""
        self._counted_through = ""
        self._counted_early: set[str] = set()
        """The names of the homes whose task counts were reported on loading, before `count_page` reached them."""
        self._reported = Counter[_Counted]()

    # Homes in memory

    def get(self, name: str) -> Home:
        """Return the home of a user id or system key in this shard, loading it if necessary. Raises CorruptData."""
        home = self.by_name.get(name)
        if home:
            return home
        if name in self._corrupt:
            raise CorruptData(str(self._corrupt[name]))
        home = Home(name, self._shard)
        home.load()
        self._add(home)
        if not self.is_counted and name > self._counted_through and name not in self._counted_early:
            self._counted_early.add(name)
            self._report_totals(home.user, home.totals, 1)
        return home

    def find(self, name: str) -> Home | None:
        """Like `get`, but return None for a home that is corrupt or being erased."""
        if name in self._corrupt:
            return None
        home = self.get(name)
        return None if home.generation.is_erasing else home

    def load_hash(self, place: int) -> list[Home]:
        """Load the homes that have a key hash, and return them."""
        if self._is_closed:
            return []
        for name in self.gate.read(lambda reader: reader.users("", _SAME_HASH_MAX, place)):
            if key_hash(name) == place:
                self.find(name)
        return self.by_hash.get(place, [])

    def _add(self, home: Home) -> None:
        self.by_name[home.name] = home
        self.by_hash.setdefault(home.hash, []).append(home)

    def release_unused(self) -> None:
        """Drop the homes that nothing else refers to: no task in memory, write, alarm, reader, request or job.

        This depends on CPython's reference counts: an unused home is freed as soon as the dictionaries let go of it.
        A home in a reference cycle would survive, and stay in memory.
        """
        # A step of an erasure changes its home first, and is written through the State API.
        kept = [home for home in self.by_name.values() if self._shard.state.overlay.of(home.name)]
        references = [weakref.ref(home) for home in self.by_name.values()]
        self.by_name = {}
        self.by_hash = {}
        for reference in references:
            survivor = reference()
            if survivor:
                self._add(survivor)
        del kept  # It was only to hold them until here.

    def close(self) -> None:
        """Forget all homes."""
        for counted, count in self._reported.items():
            self._dispatcher.count_resting(counted.counted_as, counted.user, -count)
        self._reported.clear()
        self._is_closed = True
        self.is_counted = True  # A late request must add nothing.
        self.by_name = {}
        self.by_hash = {}

    # Rows of all homes

    def _reader(self) -> Reader:
        if self._is_closed:
            raise NotPrimary("the shard has got another owner")
        return self._shard.reader()

    def walk(self, prefix: str, *, after: IndexedKey | None = None, is_reversed: bool = False) -> Iterator[IndexedKey]:
        """Yield the applied keys of all homes with a prefix; see `Reader.scan_index`. Raises NotPrimary once closed."""
        try:
            yield from walk_index(self._reader, prefix, after=after, is_reversed=is_reversed)
        except CorruptData as error:
            raise Unreadable(self.gate, error) from None

    def unsaved_keys(self, prefix: str) -> list[IndexedKey]:
        """Return the keys with a prefix that are being written, which `walk` may not find yet."""
        writing = [home for home in self.by_name.values() if home.is_writing]
        return [IndexedKey(key, home.name) for home in writing for key in home.unsaved_keys(prefix)]

    def having(self, prefix: str) -> Iterator[Home]:
        """Load and yield each home that has a key with a prefix, once. Skip those that are corrupt or being erased."""
        seen: set[str] = set()
        for entries in (self.unsaved_keys(prefix), self.walk(prefix)):
            for entry in entries:
                home = None if entry.user in seen else self.find(entry.user)
                seen.add(entry.user)
                if home:
                    yield home

    def peek(self, name: str) -> Home | None:
        """Return a home only to read rows from, without loading it or keeping it. None if it is corrupt."""
        if name in self._corrupt:
            return None
        return self.by_name.get(name) or Home(name, self._shard)

    # Totals

    def count_page(self) -> None:
        """Report the stored task counts of the next page of homes to the dispatcher. Call it until `is_counted`."""
        after = IndexedKey(TOTALS, self._counted_through)
        page = self.gate.read(lambda reader: reader.scan_index(TOTALS, COUNTED_PER_PAGE, after=after))
        for entry in page:
            if entry.user not in self._counted_early and entry.user not in self._corrupt:
                home = Home(entry.user, self._shard)  # It is not kept.
                home.load()
                self._report_totals(home.user, home.totals, 1)
            self._counted_through = entry.user
        if len(page) < COUNTED_PER_PAGE:
            self.is_counted = True
            self._counted_early = set()

    def count(self, home: Home, counted_as: str, size_bytes: int, sign: int) -> None:
        """Add an on-disk task or a failing resident to its home's totals (`sign` is 1), or remove it (-1).

        `counted_as` is the encoded `RestingKey` under which it is counted.
        """
        totals = home.totals
        totals.bytes += sign * size_bytes
        totals.counts[counted_as] += sign
        self.stored_bytes += sign * size_bytes
        self._report(counted_as, home.user, sign)
        if not totals.counts[counted_as]:
            del totals.counts[counted_as]
        home.put(TOTALS, totals.SerializeToString() or None)

    def forget_totals(self, home: Home) -> None:
        """Empty the totals of a home whose rows are being erased."""
        self._report_totals(home.user, home.totals, -1)
        home.totals.Clear()

    def _report_totals(self, user: str, totals: TaskTotals, sign: int) -> None:
        for counted_as, count in totals.counts.items():
            self._report(counted_as, user, sign * count)

    def _report(self, counted_as: str, user: str, change: int) -> None:
        is_delayed = RestingKey.parse(counted_as).kind == DELAYED
        counted = _Counted(counted_as, user if is_delayed else "")
        add_count(self._reported, counted, change)
        self._dispatcher.count_resting(counted.counted_as, counted.user, change)

    # Sizes

    def check_bytes(self, home: Home, shares: int) -> None:
        """Raise QueueFull if a home's unfinished tasks and dead letters use `shares` times tasks.user_bytes_max."""
        used_bytes = home.live_bytes + home.totals.bytes
        bytes_max = self._dispatcher.settings.user_bytes_max
        if used_bytes < shares * bytes_max:
            return
        whose = f"of user {home.user!r}" if home.user else "without a user that share a key"
        raise QueueFull(
            f"the unfinished tasks and dead letters {whose} hold {used_bytes} bytes, and the limit is "
            f"{bytes_max} (tasks.user_bytes_max); let tasks finish, cancel some, or have an "
            "operator drop the dead letters or raise the limit",
            is_user_limit=True,
        )

    def measure(self) -> Iterator[tuple[str, int]]:
        """Yield the name of every home with the stored size of its tasks. This reads the whole shard."""
        for name in walk_users(self._reader):
            home = self.peek(name)
            has_tasks = home and home.keys(JOURNAL_PREFIX, 1)
            yield name, home.read(partial(journal_bytes, user=name)) if home and has_tasks else 0
