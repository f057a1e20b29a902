"""Cache a shard's `Tenant` objects, and count their tasks that are only on disk. No I/O.

1. A tenant is loaded when it is first used. `release_unused` drops it once nothing refers to it. So a name never has
   two `Tenant` objects, however long a request or a job keeps one.
2. The dispatcher's counts include the `totals` row of each tenant, whether or not that is in memory. A new owner adds
   them with `count_page` while it already serves. A tenant that is loaded before its turn is added then.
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
from worker_agent.tasks.owner.store.rows import TOTALS
from worker_agent.tasks.owner.store.tenant import Shard, Tenant, Unreadable

COUNTED_PER_PAGE = 100
_SAME_HASH_MAX = 16
"""The most users with the same key hash that a lookup by task id examines. Collisions occur only on purpose."""


class _Counted(NamedTuple):
    """The key under which a count of tasks that are not in memory was reported to the dispatcher."""

    counted_as: str
    user: str
    """The user id for delayed tasks, which count towards their user's share of a queue. Empty for other tasks."""


class Tenants:
    """Loads and caches the `Tenant` of each user or system key in one shard.

    `corrupt` maps the names of the tenants that must not be read to their errors.
    """

    def __init__(self, shard: Shard, dispatcher: Dispatcher, corrupt: Mapping[str, CorruptData]) -> None:
        self._shard = shard
        self._dispatcher = dispatcher
        self._corrupt = corrupt
        self._is_closed = False
        self.by_name: dict[str, Tenant] = {}
        self.by_hash: dict[int, list[Tenant]] = {}
        """The loaded tenants by key hash, for lookups by task id. Two tenants may have the same hash."""
        self.gate = Tenant(JOURNAL_PREFIX, shard)
        """A placeholder `Tenant` without rows, for reads and replies that concern no single user.

        Its `later` is a read barrier: the callback runs once this worker is confirmed to still be the shard's primary.
        """
        self.stored_bytes = 0
        """An estimate of the size of the shard's tasks, which errs on the high side. A sweep corrects it."""
        self.on_over_budget: Callable[[], None] = lambda: None
        """Called when a task ends while `stored_bytes` exceeds tasks.history_bytes_max."""
        self.is_counted = False
        """Whether the stored task counts of all tenants have been reported to the dispatcher since the takeover."""
        self._counted_through = ""
        self._counted_early: set[str] = set()
        """The names of the tenants whose task counts were reported on loading, before `count_page` reached them."""
        self._reported = Counter[_Counted]()

    # Tenants in memory

    def get(self, name: str) -> Tenant:
        """Return the tenant of a user id or system key in this shard, loading it if necessary. Raises CorruptData."""
        tenant = self.by_name.get(name)
        if tenant:
            return tenant
        if name in self._corrupt:
            raise CorruptData(str(self._corrupt[name]))
        tenant = Tenant(name, self._shard)
        tenant.load()
        self._add(tenant)
        if not self.is_counted and name > self._counted_through and name not in self._counted_early:
            self._counted_early.add(name)
            self._report_totals(tenant.user, tenant.totals, 1)
        return tenant

    def find(self, name: str) -> Tenant | None:
        """Like `get`, but return None for a tenant that is corrupt or being erased."""
        if name in self._corrupt:
            return None
        tenant = self.get(name)
        return None if tenant.generation.is_erasing else tenant

    def load_hash(self, place: int) -> list[Tenant]:
        """Load the tenants that have a key hash, and return them."""
        if self._is_closed:
            return []
        for name in self.gate.read(lambda reader: reader.users("", _SAME_HASH_MAX, place)):
            if key_hash(name) == place:
                self.find(name)
        return self.by_hash.get(place, [])

    def writing_at(self, places: set[int]) -> list[Tenant]:
        """Return the tenants with these key hashes whose writes are not all durable yet. Those are always loaded."""
        return [tenant for place in self.by_hash.keys() & places for tenant in self.by_hash[place] if tenant.is_writing]

    def _add(self, tenant: Tenant) -> None:
        self.by_name[tenant.name] = tenant
        self.by_hash.setdefault(tenant.hash, []).append(tenant)

    def release_unused(self) -> None:
        """Drop the tenants that nothing else refers to: no task in memory, write, alarm, reader, request or job.

        This depends on CPython's reference counts: an unused tenant is freed as soon as the dictionaries let go of it.
        A tenant in a reference cycle would survive, and stay in memory.
        """
        # A step of an erasure changes its tenant first, and is written through the State API.
        kept = [tenant for tenant in self.by_name.values() if self._shard.state.overlay.of(tenant.name)]
        references = [weakref.ref(tenant) for tenant in self.by_name.values()]
        self.by_name = {}
        self.by_hash = {}
        for reference in references:
            survivor = reference()
            if survivor:
                self._add(survivor)
        del kept  # It was only to hold them until here.

    def close(self) -> None:
        """Forget all tenants."""
        for counted, count in self._reported.items():
            self._dispatcher.count_resting(counted.counted_as, counted.user, -count)
        self._reported.clear()
        self._is_closed = True
        self.is_counted = True  # A late request must add nothing.
        self.by_name = {}
        self.by_hash = {}

    # Rows of all tenants

    def _reader(self) -> Reader:
        if self._is_closed:
            raise NotPrimary("the shard has got another owner")
        return self._shard.reader()

    def walk(self, prefix: str, *, after: IndexedKey | None = None, is_reversed: bool = False) -> Iterator[IndexedKey]:
        """Yield all tenants' applied keys with a prefix; see `Reader.scan_index`. Raises NotPrimary once closed."""
        try:
            yield from walk_index(self._reader, prefix, after=after, is_reversed=is_reversed)
        except CorruptData as error:
            raise Unreadable(self.gate, error) from None

    def unsaved_keys(self, prefix: str) -> list[IndexedKey]:
        """Return the keys with a prefix that are being written, which `walk` may not find yet."""
        writing = [tenant for tenant in self.by_name.values() if tenant.is_writing]
        return [IndexedKey(key, tenant.name) for tenant in writing for key in tenant.unsaved_keys(prefix)]

    def having(self, prefix: str) -> Iterator[Tenant]:
        """Load and yield each tenant that has a key with a prefix, once. Skip any that is corrupt or being erased."""
        seen: set[str] = set()
        for entries in (self.unsaved_keys(prefix), self.walk(prefix)):
            for entry in entries:
                tenant = None if entry.user in seen else self.find(entry.user)
                seen.add(entry.user)
                if tenant:
                    yield tenant

    def peek(self, name: str) -> Tenant | None:
        """Return a tenant only to read rows from, without loading it or keeping it. None if it is corrupt."""
        if name in self._corrupt:
            return None
        return self.by_name.get(name) or Tenant(name, self._shard)

    # Totals

    def count_page(self) -> None:
        """Report the stored task counts of the next page of tenants to the dispatcher. Call it until `is_counted`."""
        after = IndexedKey(TOTALS, self._counted_through)
        page = self.gate.read(lambda reader: reader.scan_index(TOTALS, COUNTED_PER_PAGE, after=after))
        for entry in page:
            if entry.user not in self._counted_early and entry.user not in self._corrupt:
                tenant = Tenant(entry.user, self._shard)  # It is not kept.
                tenant.load()
                self._report_totals(tenant.user, tenant.totals, 1)
            self._counted_through = entry.user
        if len(page) < COUNTED_PER_PAGE:
            self.is_counted = True
            self._counted_early = set()

    def count(self, tenant: Tenant, counted_as: str, size_bytes: int, sign: int) -> None:
        """Add an on-disk task or a failing resident to its tenant's totals (`sign` is 1), or remove it (-1).

        `counted_as` is the encoded `RestingKey` under which it is counted.
        """
        totals = tenant.totals
        totals.bytes += sign * size_bytes
        totals.counts[counted_as] += sign
        self.stored_bytes += sign * size_bytes
        self._report(counted_as, tenant.user, sign)
        if not totals.counts[counted_as]:
            del totals.counts[counted_as]
        tenant.put(TOTALS, totals.SerializeToString() or None)

    def count_full(self, tenant: Tenant, counted_as: str, sign: int) -> None:
        """Add a resident whose files are near a limit to its tenant's totals (`sign` is 1), or remove it (-1)."""
        if sign > 0:
            tenant.totals.full_residents[counted_as] = 1
        else:
            tenant.totals.full_residents.pop(counted_as, None)
        self._report(counted_as, tenant.user, sign)
        tenant.put(TOTALS, tenant.totals.SerializeToString() or None)

    def count_trimmed(self, tenant: Tenant, change_bytes: int) -> None:
        """Change the total size of a tenant's trimmed tasks."""
        tenant.totals.trimmed_bytes += change_bytes
        tenant.put(TOTALS, tenant.totals.SerializeToString() or None)

    def forget_totals(self, tenant: Tenant) -> None:
        """Empty the totals of a tenant whose rows are being erased."""
        self._report_totals(tenant.user, tenant.totals, -1)
        tenant.totals.Clear()

    def _report_totals(self, user: str, totals: TaskTotals, sign: int) -> None:
        for counted_as, count in (*totals.counts.items(), *totals.full_residents.items()):
            self._report(counted_as, user, sign * count)

    def _report(self, counted_as: str, user: str, change: int) -> None:
        is_delayed = RestingKey.parse(counted_as).kind == DELAYED
        counted = _Counted(counted_as, user if is_delayed else "")
        add_count(self._reported, counted, change)
        self._dispatcher.count_resting(counted.counted_as, counted.user, change)

    # Sizes

    def check_bytes(self, tenant: Tenant, shares: int) -> None:
        """Raise QueueFull if a tenant's unfinished tasks and dead letters use `shares` times tasks.user_bytes_max."""
        used_bytes = tenant.live_bytes + tenant.totals.bytes
        bytes_max = self._dispatcher.settings.user_bytes_max
        if used_bytes < shares * bytes_max:
            return
        raise QueueFull(
            f"the unfinished tasks and dead letters {_whose(tenant)} hold {used_bytes} bytes, and the limit is "
            f"{bytes_max} (tasks.user_bytes_max); let tasks finish, cancel some, or have an "
            "operator drop the dead letters or raise the limit",
            is_user_limit=True,
        )

    def check_room_for_key(self, tenant: Tenant) -> None:
        """Raise QueueFull if a tenant's trimmed tasks use tasks.user_bytes_max."""
        used_bytes = tenant.totals.trimmed_bytes
        settings = self._dispatcher.settings
        if used_bytes >= settings.user_bytes_max:
            raise QueueFull(
                f"the finished tasks {_whose(tenant)} hold {used_bytes} bytes of outcomes for their idempotency keys, "
                f"and the limit is {settings.user_bytes_max} (tasks.user_bytes_max); each is kept for "
                f"{settings.result_ttl_s:g} s, so try again later, return less, or have an operator raise the limit",
                is_user_limit=True,
            )

    def measure(self) -> Iterator[tuple[str, int]]:
        """Yield the name of every tenant with the stored size of its untrimmed tasks. This reads the whole shard."""
        for name in walk_users(self._reader):
            tenant = self.peek(name)
            has_tasks = tenant and tenant.keys(JOURNAL_PREFIX, 1)
            yield name, _history_bytes(tenant) if tenant and has_tasks else 0


def _history_bytes(tenant: Tenant) -> int:
    # Both are read without the pending writes, so that they agree.
    stored = tenant.read(lambda reader: reader.get(tenant.name, [TOTALS]))
    totals = TaskTotals.FromString(stored[0].value if stored else b"")
    return max(0, tenant.read(partial(journal_bytes, user=tenant.name)) - totals.trimmed_bytes)


def _whose(tenant: Tenant) -> str:
    return f"of user {tenant.user!r}" if tenant.user else "without a user that share a key"
