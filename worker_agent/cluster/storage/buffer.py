"""A store's recent writes, held in memory until they are flushed to SQLite in one transaction.

A transaction for one record costs about 600 microseconds of CPU time; in a batch, a record costs about 40. Records are
therefore made durable in the commit log (commit_loop.py) and kept here. Applying them only moves a position. They are
decoded when somebody reads, which on a secondary is rare, and readers then see their rows over the store's. Sizes and
digests need the rows that they replace, so those are left to the flush.

The buffer holds final values, not differences, so reads are correct before, during and after a flush. It must be
flushed and cleared before anything else changes the store's log or rows. queue.py ensures that.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice

from google.protobuf.message import DecodeError
from msgspec import structs

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import key_hash
from coordinator.common.model.keys import is_reserved
from worker_agent.cluster.storage.interface import LogRecord, StateItem, StorePosition, UserSize
from worker_agent.cluster.storage.key_index import IndexedKey, select_page
from worker_agent.cluster.storage.reader import StoreReader
from worker_agent.cluster.storage.store import ShardStore

BATCH_RECORDS_MAX = 256
BATCH_BYTES_MAX = 288 << 10
"""Maximum total payload size of an append that goes through the buffer.

Larger appends would stall the event loop, and are worth their own transaction. One part of a blob fits even if it does
not compress, so that the parts of an upload share their flushes.
"""
BUFFER_RECORDS_MAX = 1_024
BUFFER_BYTES_MAX = 1 << 20
"""Buffered payload bytes that trigger a flush, as BUFFER_RECORDS_MAX records do.

Both limits are low because the shard's writes wait for the whole flush.
"""
BUFFER_ROWS_MAX = 2_048
"""Buffered rows of bulk writes that trigger a flush too.

A megabyte holds 60,000 deletions. Every scan of their user would pass over them on the event loop, and `added` would
look up each of them there, at about 10 microseconds.
"""
BULK_ROWS_MIN = 100
"""The number of rows from which a record is a bulk write. Turns write few, and gain from rare flushes."""
BULK_BYTES_MIN = 2 << 10
"""A smaller record is not decoded to count its rows."""
ABSENT_KEYS_MAX = 32
COUNTED_RECORDS_MAX = 32
"""Maximum buffered records for which `WriteBuffer.added` recomputes its counts while the shard is being written.

Counting looks up each buffered row in SQLite, so a longer buffer is counted only when its shard is idle.
"""


def is_small_batch(records: Sequence[LogRecord]) -> bool:
    """Return whether the records may go through the buffer."""
    return len(records) <= BATCH_RECORDS_MAX and sum([len(record.payload) for record in records]) <= BATCH_BYTES_MAX


def _count_bulk_rows(record: LogRecord) -> int:
    """Return the number of rows that a record writes, or 0 if it is no bulk write."""
    try:
        count = len(replication_pb2.Effects.FromString(record.payload).effects)
    except DecodeError:  # Applying the record reports that.
        return 0
    return count if count >= BULK_ROWS_MIN else 0


@dataclass(slots=True)
class Growth:
    """What the records up to the sequence number `through` add to a store's statistics."""

    through: int
    users: int = 0
    reserved_users: int = 0
    rows: int = 0
    bytes: int = 0


@dataclass(slots=True)
class _User:
    """The rows and request ids that a user has written since the last flush."""

    rows: dict[str, tuple[int, bytes | None]] = field(default_factory=dict)
    """Version and value by key. A deleted key has no value."""
    requests: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    """The version and fingerprint for each request id."""
    keys: int = 0
    size_bytes: int = 0
    """Upper bound on the size of the buffered rows that have a value, at 4 bytes per key character.

    `keys` is the number of those rows.
    """
    stored_size: UserSize | None = None
    absent: set[str] = field(default_factory=set)
    """Cache of keys known not to be in SQLite. Every write looks up some, such as the user's generation key."""


class WriteBuffer:
    """The unflushed state of one store. Run one operation at a time; only the reader may be used concurrently."""

    def __init__(self, store: ShardStore) -> None:
        self.store = store
        self.position = store.position()
        """The store's position, including buffered writes."""
        self.newest_ms = store.newest_ms
        """Latest time of any applied record."""
        self.is_dirty = False
        """Whether there is anything to flush."""
        self.keeps_log = True
        """Whether any replica may have to catch up from the log. See `ShardStore.write_back`."""
        self._records: list[LogRecord] = []
        """The end of the log, including every record that the store lacks."""
        self._record_bytes = 0
        self._bulk_rows = 0
        self._users: dict[str, _User] = {}
        self._decoded = self.position.applied
        """Sequence of the last record that has been decoded into `_users`."""
        self._reader: BufferedReader | None = None
        self._added = Growth(through=0)
        """The cached result of `added`: the users, rows and bytes that a flush would add to the store."""
        self._asked_at = 0
        """The applied position at the last call of `added`."""

    @property
    def share_used(self) -> float:
        """How full the buffer is, as a fraction of its nearest limit. It should be flushed at 1."""
        return max(
            len(self._records) / BUFFER_RECORDS_MAX,
            self._record_bytes / BUFFER_BYTES_MAX,
            self._bulk_rows / BUFFER_ROWS_MAX,
        )

    def reader(self) -> BufferedReader:
        """Return the shared reader, opening it on first use. It sees what has been applied so far."""
        if self._reader is None:
            self._reader = BufferedReader(self.store.reader(), self._users)
        if self._decoded < (applied := self.position.applied):
            first = self._records[0].sequence
            for record in self._records[self._decoded + 1 - first : applied + 1 - first]:
                self._decode(record)
            self._decoded = applied
        self._reader.buffered_until = applied
        return self._reader

    def _decode(self, record: LogRecord) -> None:
        change = replication_pb2.Effects.FromString(record.payload)
        if (user := self._users.get(change.user)) is None:
            user = self._users[change.user] = _User()
        for effect in change.effects:
            key, value = effect.key, effect.value if effect.HasField("value") else None
            if (old := user.rows.get(key)) and old[1] is not None:
                user.keys -= 1
                user.size_bytes -= 4 * len(key) + len(old[1])
            if value is not None:
                user.keys += 1
                user.size_bytes += 4 * len(key) + len(value)
            user.rows[key] = record.sequence, value
        if change.request_id:
            user.requests[change.request_id] = record.sequence, change.fingerprint

    def added(self) -> Growth:
        """Return the users, rows and bytes that a flush would add to the store. Raises the reader's errors.

        While the shard is busy, the counts may be as old as the last flush.
        """
        is_quiet, self._asked_at = self._asked_at == self.position.applied, self.position.applied
        if self._added.through != self.position.applied and (is_quiet or len(self._records) <= COUNTED_RECORDS_MAX):
            added = Growth(through=self.position.applied)
            for user, (old, new) in self.reader().sizes(self._users).items():
                change = (new.keys > 0) - (old.keys > 0)
                added.users += change
                if change and is_reserved(user):
                    added.reserved_users += change
                added.rows += new.keys - old.keys
                added.bytes += new.bytes - old.bytes
            self._added = added
        return self._added

    def append(self, records: Sequence[LogRecord]) -> None:
        """Add records that are durable in the commit log."""
        self.store.mark_logged(records[-1])
        self._records += records
        for record in records:
            self._record_bytes += len(record.payload)
            if len(record.payload) >= BULK_BYTES_MIN:
                self._bulk_rows += _count_bulk_rows(record)
        old, last = self.position, records[-1]
        self.position = StorePosition(
            old.epoch_seen, old.first, last.sequence, last.epoch, old.applied, old.applied_epoch, is_complete=True
        )
        self.is_dirty = True

    def records_from(self, first: int) -> list[LogRecord]:
        """Return the log from `first` on, or an empty list if that record is not in memory."""
        index = first - self._records[0].sequence if self._records else -1
        return self._records[index:] if index >= 0 else []

    def apply(self, up_to: int) -> bool:
        """Apply the log through `up_to`, without tombstones. Returns False if the store has to do it instead."""
        old = self.position
        if up_to <= old.applied:
            return True
        records = self.records_from(old.applied + 1)[: up_to - old.applied]
        if not records or up_to > old.last:
            return False
        self.newest_ms = max(self.newest_ms, *[record.time_ms for record in records])
        self.position = StorePosition(
            old.epoch_seen, old.first, old.last, old.last_epoch, up_to, records[-1].epoch, is_complete=True
        )
        self.is_dirty = True
        self.store.mark_applied(up_to)
        return True

    def flush(self) -> None:
        """Write the buffer to the store durably. Blocks. Call `clear` afterwards, on the reader's thread."""
        if self.is_dirty:
            self.store.write_back(self._records, self.position.applied, keeps_log=self.keeps_log)
            self.store.release_memory()

    def clear(self) -> None:
        """Drop the rows and applied records that `flush` has written, and reload the store's position."""
        self._users.clear()
        self.is_dirty = False
        self._record_bytes = 0
        self._bulk_rows = 0
        self.refresh(self.store)

    def refresh(self, store: ShardStore) -> None:
        """Catch up with a store that was changed directly or reopened."""
        if store is not self.store:
            self.store, self._reader = store, None
        old, stored = self.position, store.position()
        if self.is_dirty:
            self.position = structs.replace(old, epoch_seen=stored.epoch_seen)
            return
        is_same_log = (stored.last, stored.last_epoch) == (old.last, old.last_epoch)
        self._records = [record for record in self._records if is_same_log and record.sequence > stored.applied]
        self.position, self.newest_ms = stored, store.newest_ms
        self._decoded, self._added = stored.applied, Growth(through=stored.applied)


class BufferedReader:
    """A `Reader` of buffered rows over stored ones. Python sorts strings in the same order as their UTF-8 bytes."""

    def __init__(self, stored: StoreReader, users: dict[str, _User], buffered_until: int = 0) -> None:
        self._stored = stored
        self._users = users
        self.buffered_until = buffered_until

    def transaction(self) -> AbstractContextManager[None]:
        return self._stored.transaction()

    @contextmanager
    def snapshot(self) -> Iterator[BufferedReader]:
        users = {
            name: replace(user, rows=dict(user.rows), requests=dict(user.requests), absent=set())
            for name, user in self._users.items()
        }
        with self._stored.snapshot() as stored:
            yield BufferedReader(stored, users, self.buffered_until)

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        if (buffered := self._users.get(user)) is None:
            return self._stored.get(user, keys)
        missing = [key for key in keys if key not in buffered.rows and key not in buffered.absent]
        found = {item.key: item for item in self._stored.get(user, missing)} if missing else {}
        if len(buffered.absent) + len(missing) <= ABSENT_KEYS_MAX:
            buffered.absent.update([key for key in missing if key not in found])
        for key in keys:
            version, value = buffered.rows.get(key, (0, None))
            if value is not None:
                found[key] = StateItem(key, value, version)
        return [found[key] for key in keys if key in found]

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> list[StateItem]:
        if (buffered := self._users.get(user)) is None:
            return self._stored.scan(user, from_key, prefix, limit)
        rows = {key: row for key, row in buffered.rows.items() if key >= from_key and key.startswith(prefix)}
        live = sorted((key, value, version) for key, (version, value) in rows.items() if value is not None)
        items = self._stored.scan(user, from_key, prefix, limit, skipped=rows)
        items += [StateItem(*row) for row in live[:limit]]
        return sorted(items, key=lambda item: item.key)[:limit]

    def scan_back(self, user: str, before_key: str, prefix: str, limit: int) -> list[StateItem]:
        rows = self._users[user].rows if user in self._users else {}
        rows = {key: row for key, row in rows.items() if key < before_key and key.startswith(prefix)}
        items = self._stored.scan_back(user, before_key, prefix, limit, skipped=rows)
        items += [StateItem(key, value, version) for key, (version, value) in rows.items() if value is not None]
        return sorted(items, key=lambda item: item.key, reverse=True)[:limit]

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        rows = self._users[user].rows if user in self._users else {}
        rows = {key: row for key, row in rows.items() if key >= from_key and key.startswith(prefix)}
        keys = [key for key in self._stored.keys(user, limit + len(rows), prefix, from_key) if key not in rows]
        return sorted(keys + [key for key, (_, value) in rows.items() if value is not None])[:limit]

    def users(self, after: str, limit: int, from_hash: int = 0) -> list[str]:
        start = (key_hash(after) if after else from_hash, after)
        # A user whose buffered rows are all deletions may have none left. That is costly to find out.
        doubtful = {name for name, user in self._users.items() if not user.keys}
        names = {*self._stored.users(after, limit + len(doubtful), from_hash), *self._users}
        ordered = sorted((key_hash(name), name) for name in names)
        following = (name for hashed, name in ordered if (hashed, name) > start)
        return list(islice((name for name in following if name not in doubtful or self.size(name).keys), limit))

    def scan_index(
        self, prefix: str, limit: int, *, after: IndexedKey | None = None, is_reversed: bool = False
    ) -> list[IndexedKey]:
        written = {
            IndexedKey(key, name): value
            for name, user in self._users.items()
            for key, (_, value) in user.rows.items()
            if key.startswith(prefix)
        }
        deleted = {entry for entry, value in written.items() if value is None}
        stored = self._stored.scan_index(prefix, limit + len(deleted), after=after, is_reversed=is_reversed)
        return select_page({*stored, *written} - deleted, prefix, limit, after=after, is_reversed=is_reversed)

    def total_bytes(self) -> int:
        return self._stored.total_bytes() + sum(user.size_bytes for user in self._users.values())

    def size(self, user: str, *, is_exact: bool = True) -> UserSize:
        if (buffered := self._users.get(user)) is None:
            return self._stored.size(user)
        if is_exact:
            return self.sizes([user])[user][1]
        stored = buffered.stored_size = buffered.stored_size or self._stored.size(user)
        return UserSize(stored.keys + buffered.keys, stored.bytes + buffered.size_bytes)

    def sizes(self, users: Iterable[str]) -> dict[str, tuple[UserSize, UserSize]]:
        """Return `(size in SQLite, size including buffered writes)` by user. Each user must have buffered writes."""
        rows = {name: self._users[name].rows for name in users}
        with self.transaction():
            stored, replaced = self._stored.describe_rows([(name, key) for name in rows for key in rows[name] or [""]])
        old = {name: UserSize(*stored.get(name, (0, 0))) for name in rows}
        return {name: (old[name], _resized(old[name], name, own, replaced)) for name, own in rows.items()}

    def size_before(self, user: str, end_key: str) -> UserSize:
        rows = self._users[user].rows if user in self._users else {}
        rows = {key: row for key, row in rows.items() if key < end_key}
        with self.transaction():
            _, replaced = self._stored.describe_rows([(user, key) for key in rows])
            return _resized(self._stored.size_before(user, end_key), user, rows, replaced)

    def request(self, user: str, request_id: str) -> int | None:
        if (buffered := self._users.get(user)) is not None and request_id in buffered.requests:
            version, _ = buffered.requests[request_id]
            return version
        return self._stored.request(user, request_id)

    def fingerprint(self, user: str, request_id: str, version: int) -> bytes:
        buffered = self._users.get(user)
        if buffered is not None and request_id in buffered.requests:
            _, fingerprint = buffered.requests[request_id]
            return fingerprint
        return self._stored.fingerprint(user, request_id, version)

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        self._stored.check_readable(user, keys)

    def applied(self) -> int:
        return self.buffered_until if self._users else self._stored.applied()


def _resized(
    size: UserSize, user: str, rows: dict[str, tuple[int, bytes | None]], replaced: dict[tuple[str, str], int]
) -> UserSize:
    """Return a user's stored `size`, adjusted for the user's buffered `rows`.

    `replaced` maps the `(user, key)` of each stored row that they overwrite to the length of its value.
    """
    removed = [len(key.encode()) + replaced[user, key] for key in rows if (user, key) in replaced]
    added = [len(key.encode()) + len(value) for key, (_, value) in rows.items() if value is not None]
    return UserSize(size.keys + len(added) - len(removed), size.bytes + sum(added) - sum(removed))
