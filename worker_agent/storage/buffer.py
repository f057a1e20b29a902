"""A store's recent writes, held in memory until they are flushed to SQLite in one transaction.

A transaction for one record costs about 600 microseconds of CPU time; in a batch, a record costs about 40. Records are
therefore made durable in the commit log (commit_loop.py) and applied here, and readers see the buffer over the store.

The buffer holds final values, not differences, so reads are correct before, during and after a flush. It must be
flushed and cleared before anything else changes the store's log or rows. queue.py ensures that.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import key_hash
from worker_agent.storage.codec import add_digests, row_digest
from worker_agent.storage.database import BULK_RECORD_BYTES
from worker_agent.storage.files import corruption_error
from worker_agent.storage.interface import Digest, LogRecord, StateItem, StorePosition, StoreStats, UserSize
from worker_agent.storage.reader import StoreReader
from worker_agent.storage.store import ShardStore

BATCH_RECORDS_MAX = 256
BATCH_BYTES_MAX = 256 << 10
"""Larger appends and applies bypass the buffer. They would stall the event loop, and are worth a transaction."""
BUFFER_RECORDS_MAX = 1_024
BUFFER_BYTES_MAX = 1 << 20
"""A buffer is flushed at either limit, because the shard's writes wait for the whole flush."""
ABSENT_KEYS_MAX = 32


def is_small_batch(records: Sequence[LogRecord]) -> bool:
    """Return whether the records may go through the buffer."""
    return len(records) <= BATCH_RECORDS_MAX and sum([len(record.payload) for record in records]) <= BATCH_BYTES_MAX


@dataclass(slots=True)
class _User:
    """A user's totals, and the rows and request ids written since the last flush."""

    keys: int
    size_bytes: int
    rows: dict[str, tuple[int, bytes | None]] = field(default_factory=dict)
    """Version and value by key. A deleted key has no value."""
    requests: dict[str, int] = field(default_factory=dict)
    absent: set[str] = field(default_factory=set)
    """Keys that the store was found to lack. Every write asks for some, such as the user's generation."""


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
        self.has_bulk = False
        """Whether a large record has been applied, which should be flushed without waiting for more."""
        self.added_users = 0
        self._added_bytes = 0
        self._digest = store.digest()
        self._records: list[LogRecord] = []
        """The end of the log, including every record that the store lacks."""
        self._record_bytes = 0
        self._users: dict[str, _User] = {}
        self._reader: BufferedReader | None = None

    @property
    def is_full(self) -> bool:
        """Whether the buffer should be flushed now."""
        return len(self._records) >= BUFFER_RECORDS_MAX or self._record_bytes >= BUFFER_BYTES_MAX

    def reader(self) -> BufferedReader:
        """Return the shared reader, opening it on first use."""
        if self._reader is None:
            self._reader = BufferedReader(self.store.reader(), self._users, self.position.applied)
        return self._reader

    def add_to_stats(self, stored: StoreStats) -> StoreStats:
        """Add the buffered users, rows and bytes to the store's statistics."""
        if not self.is_dirty:
            return stored
        return replace(
            stored,
            users=stored.users + self.added_users,
            rows=self._digest.rows,
            bytes=stored.bytes + self._added_bytes,
        )

    def append(self, records: Sequence[LogRecord]) -> None:
        """Add records that are durable in the commit log."""
        self.store.mark_logged(records[-1])
        self._records += records
        self._record_bytes += sum([len(record.payload) for record in records])
        old, last = self.position, records[-1]
        self.position = StorePosition(
            old.epoch_seen, old.first, last.sequence, last.epoch, old.applied, old.applied_epoch, is_complete=True
        )
        self.is_dirty = True

    def records_from(self, first: int) -> list[LogRecord]:
        """Return the log from `first` on, or an empty list if that record is not in memory."""
        index = first - self._records[0].sequence if self._records else -1
        return self._records[index:] if index >= 0 else []

    def apply(self, up_to: int) -> Digest | None:
        """Apply the log through `up_to`, without tombstones. Returns None if the store has to do it instead.

        Raises the reader's errors or DecodeError, and then changes nothing.
        """
        old = self.position
        if up_to <= old.applied:
            return self._digest
        records = self.records_from(old.applied + 1)[: up_to - old.applied]
        if not records or up_to > old.last or not is_small_batch(records):
            return None
        changes = [replication_pb2.Effects.FromString(record.payload) for record in records]
        stored = self._load(changes)
        digest, rows = self._digest.value, self._digest.rows
        for record, change in zip(records, changes, strict=True):
            user = self._users[change.user]
            keys_before, bytes_before = user.keys, user.size_bytes
            digest += _apply_change(user, record.sequence, change, stored)
            rows += user.keys - keys_before
            self.added_users += (user.keys > 0) - (keys_before > 0)
            self._added_bytes += user.size_bytes - bytes_before
            self.newest_ms = max(self.newest_ms, record.time_ms)
            self.has_bulk |= len(record.payload) >= BULK_RECORD_BYTES
        self.position = StorePosition(
            old.epoch_seen, old.first, old.last, old.last_epoch, up_to, records[-1].epoch, is_complete=True
        )
        self._digest, self.is_dirty = Digest(up_to, add_digests(digest, 0), rows), True
        self.store.mark_applied(up_to)
        self.reader().buffered_until = up_to
        return self._digest

    def _load(self, changes: Iterable[replication_pb2.Effects]) -> dict[tuple[str, str], tuple[int, int]]:
        """Load the totals of new users, and return the value length and digest of the stored rows to be replaced."""
        wanted: list[tuple[str, str]] = []
        for change in changes:
            user = self._users.get(name := change.user)
            keys = [effect.key for effect in change.effects]
            wanted += [(name, key) for key in keys or [""] if user is None or key not in user.rows]
        sizes, rows = self.store.reader().describe_rows(wanted)
        for name, _ in wanted:
            if name not in self._users:
                self._users[name] = _User(*sizes.get(name, (0, 0)))
        return rows

    def flush(self) -> None:
        """Write the buffer to the store durably. Blocks. Call `clear` afterwards, on the reader's thread."""
        if self.is_dirty:
            self.store.write_back(self._records, self.position.applied)
            self.store.release_memory()
            if self.store.digest() != self._digest:
                raise corruption_error(self.store.path, "the flushed rows do not match their checksum")

    def clear(self) -> None:
        """Forget what was flushed."""
        self._users.clear()
        self.has_bulk = False
        self.is_dirty, self.added_users, self._added_bytes, self._record_bytes = False, 0, 0, 0
        self.refresh(self.store)

    def refresh(self, store: ShardStore) -> None:
        """Catch up with a store that was changed directly or reopened."""
        if store is not self.store:
            self.store, self._reader = store, None
        old, stored = self.position, store.position()
        if self.is_dirty:
            self.position = replace(old, epoch_seen=stored.epoch_seen)
            return
        is_same_log = (stored.last, stored.last_epoch) == (old.last, old.last_epoch)
        self._records = [record for record in self._records if is_same_log and record.sequence > stored.applied]
        self.position, self._digest, self.newest_ms = stored, store.digest(), store.newest_ms


def _apply_change(
    user: _User, version: int, change: replication_pb2.Effects, stored: dict[tuple[str, str], tuple[int, int]]
) -> int:
    """Apply one record to a user, and return the difference in the digest."""
    name, digest = change.user.encode(), 0
    for effect in change.effects:
        key, value = effect.key, effect.value if effect.HasField("value") else None
        encoded = key.encode()
        if (row := user.rows.get(key)) is None:
            replaced = stored.get((change.user, key))
        else:
            replaced = None if row[1] is None else (len(row[1]), row_digest(name, encoded, *row))
        if replaced is not None:
            user.keys -= 1
            user.size_bytes -= len(encoded) + replaced[0]
            digest -= replaced[1]
        if value is not None:
            user.keys += 1
            user.size_bytes += len(encoded) + len(value)
            digest += row_digest(name, encoded, version, value)
        user.rows[key] = (version, value)
    if change.request_id:
        user.requests[change.request_id] = version
    return digest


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
        emptied = {name for name, user in self._users.items() if not user.keys}
        names = {*self._stored.users(after, limit + len(emptied), from_hash), *self._users} - emptied
        ordered = sorted((key_hash(name), name) for name in names)
        return [name for hashed, name in ordered if (hashed, name) > start][:limit]

    def size(self, user: str) -> UserSize:
        buffered = self._users.get(user)
        return self._stored.size(user) if buffered is None else UserSize(buffered.keys, buffered.size_bytes)

    def size_before(self, user: str, end_key: str) -> UserSize:
        rows = self._users[user].rows if user in self._users else {}
        values = {key: value for key, (_, value) in rows.items() if key < end_key}
        with self.transaction():
            stored = self._stored.size_before(user, end_key)
            _, replaced = self._stored.describe_rows([(user, key) for key in values])
        removed = [len(key.encode()) + length for (_, key), (length, _) in replaced.items()]
        added = [len(key.encode()) + len(value) for key, value in values.items() if value is not None]
        return UserSize(stored.keys + len(added) - len(removed), stored.bytes + sum(added) - sum(removed))

    def request(self, user: str, request_id: str) -> int | None:
        if (buffered := self._users.get(user)) is not None and request_id in buffered.requests:
            return buffered.requests[request_id]
        return self._stored.request(user, request_id)

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        self._stored.check_readable(user, keys)

    def applied(self) -> int:
        return self.buffered_until if self._users else self._stored.applied()
