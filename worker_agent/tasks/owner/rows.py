"""Read and write the rows of one home, and delay side effects until the writes are durable. Pure.

A *home* is a user, or a system key with tasks that have no user. These rows are among its hidden keys:

    live/TOKEN                 the TaskRow of a task that is queued or running; a new owner loads only these
    task/TOKEN                 that of any other task
    index/KIND/SEQUENCE/TOKEN  lists the task/ rows by submission time; "RETAINED_SINCE_MS BYTES" once ended
    totals                     the counts and total size of the indexed tasks, except the "done" ones
    log/TOKEN.SEQUENCE/i       a task's arguments, if they are large
    log/.../s/N, o/N and l/N   a JournalBatch of steps, output or lines, whose last entry has index N
    log/.../r/N                a copy of the retraction with index N, so that a late reader can skip what it retracts
    log/.../c/ID               a relative: "child", "detached" or "taken"
    due/TIME/tTOKEN            a timer of a task; "sNAME" is a schedule's, "dPREFIX" deletes a log, "hID" a thread,
                               and "rNAME" wakes a resident
    resident/NAME              a ResidentRow
    outbox/HASH/SEQUENCE       a Letter for the owner of a key hash
    secret/NAME                an encrypted secret; see secrets.py
    suspended                  exists while the user is suspended

TOKEN is the second half of a task's id.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from coordinator.api.v1.journal_pb2 import JournalBatch, TaskRow, TaskTotals
from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.errors import CorruptData
from coordinator.common.model.keys import GENERATION_KEY, JOURNAL_PREFIX, SUSPENDED_KEY, SYSTEM_PREFIX, key_hash
from worker_agent.data.state import writes
from worker_agent.data.state.writes import Accept, PendingWrite, Verdict
from worker_agent.data.storage.interface import Reader

if TYPE_CHECKING:
    from worker_agent.tasks.owner.machine import Owner
    from worker_agent.tasks.owner.output import Subscriber
    from worker_agent.tasks.owner.residents import LiveResident
    from worker_agent.tasks.owner.serial import Line

T = TypeVar("T")
Tails = dict[str, Sequence[bytes]]
LIVE, TASK, INDEX, LOG, OUTBOX = (f"{JOURNAL_PREFIX}{name}/" for name in ("live", "task", "index", "log", "outbox"))
TOTALS = f"{JOURNAL_PREFIX}totals"
ARGUMENTS, STEPS, OUTPUTS, LINES, RETRACTIONS, RELATIVES = "i", "s/", "o/", "l/", "r/", "c/"
PAGE_ROWS = 200
RECORD_BYTES = 1 << 20
"""Once a batch has this size, `Home.cut` starts a new one, which becomes a separate replication log record."""
ROW_BYTES = 256 << 10
"""A JournalBatch ends once it has this size."""
TAIL_BYTES = 768
"""A log's last row is rewritten up to this size. A larger row would need an overflow page in SQLite."""
PAGE_BYTES, PAGE_ENTRIES = 1 << 20, 1_000
"""A page of a log ends at either limit, because it is read on the event loop that also serves the shards."""


def token_of(task_id: str) -> str:
    """Return the part of a task's id after the key hash, which identifies the task within its home."""
    return task_id[17:]


def log_prefix(row: TaskRow) -> str:
    """Return the key prefix of a task's arguments, logs and relatives. A later task with the same id gets another."""
    return f"{LOG}{token_of(row.task.id)}.{row.task.sequence:x}/"


def index_key(row: TaskRow) -> str:
    """Return the key that lists a task."""
    return f"{INDEX}{row.index}/{row.task.sequence:014x}/{token_of(row.task.id)}"


class Unreadable(Exception):
    """A home's rows are corrupt. Its owner may be in the middle of a change, and must be discarded."""

    def __init__(self, home: Home, cause: CorruptData) -> None:
        super().__init__(str(cause))
        self.home, self.cause = home, cause


@dataclass(slots=True, eq=False)
class RowBatch:
    """One atomic write of a home's rows, and the callbacks to run once it is durable.

    A batch without rows is a read barrier: it completes once this worker is confirmed to still be the shard's primary.
    """

    home: Home
    rows: dict[str, bytes | None] = field(default_factory=dict)
    size_bytes: int = 0
    state_writes: list[PendingWrite] = field(default_factory=list)
    """The changes to the user's state that are among the rows."""
    effects: list[Callable[[], object]] = field(default_factory=list)
    awaits_state: bool = False
    """Whether completion must also wait for the user's other pending state writes."""
    is_complete: bool = False


class Home:
    """The task rows of one user or system key. Reads also see writes that are not durable. Methods raise Unreadable."""

    def __init__(self, name: str, owner: Owner) -> None:
        self.name = name
        self.owner = owner
        self.hash = key_hash(name)
        self.user = "" if name.startswith(SYSTEM_PREFIX) else name
        self._unsaved: dict[str, tuple[bytes | None, RowBatch]] = {}
        self._batches: deque[RowBatch] | None = None
        """The incomplete batches, in order."""
        self._open: RowBatch | None = None
        self.generation = UserGeneration()
        self.is_suspended = False
        self.resumed_ms = 0
        """When this owner last resumed the suspended user. The time to live of the user's tasks counts from then."""
        self.totals = TaskTotals()
        self.live_bytes = 0
        """What its tasks in memory count towards tasks.user_bytes_max."""
        self.stored_bytes = 0
        """An estimate of the stored size of all its tasks."""
        self.timer_ms: float = math.inf
        self.sweep_ms: float = 0
        """No task is due for deletion before this time."""
        self.newest_sequence: int | None = None
        """The highest sequence number in its indexes; None until it has been read."""
        self.lines: dict[str, Line] = {}
        self.residents: dict[str, LiveResident] = {}
        """By name, those that have a task."""
        self.may_have_residents = True
        """False once a listing has found no resident's row, so that the next one need not read this home."""
        self.followers: dict[str, dict[Subscriber, None]] = {}
        """By the id of the task that they watch, or the `follower_key` of a thread."""
        self.visits: dict[str, list[str]] = {}
        """The timer rows that have fired, of each schedule that is being visited."""
        self.touched_schedules: set[str] = set()
        """The schedules in `visits` that changed during their visit, and need another one."""
        self.unborn: dict[str, set[str]] = {}
        """By task id, the undelivered letters that create its committed children in other homes. The task's readers see
        its end only after these are delivered."""
        self.destinations: dict[int, dict[str, Callable[[Any], None]]] = {}
        """The key hashes that letters are being sent to, and who waits for each letter's reply."""

    def load(self) -> None:
        """Read the user's suspension flag, task totals and generation into memory."""
        for item in self.read(lambda reader: reader.get(self.name, [SUSPENDED_KEY, TOTALS, GENERATION_KEY])):
            if item.key == SUSPENDED_KEY:
                self.is_suspended = True
            else:
                (self.totals if item.key == TOTALS else self.generation).ParseFromString(item.value)
        if self.generation.is_erasing:
            self.is_suspended = False
            self.totals.Clear()

    # Reading

    def read(self, query: Callable[[Reader], T]) -> T:
        """Run a query on the applied rows."""
        try:
            return query(self.owner.reader())
        except CorruptData as error:
            raise Unreadable(self, error) from None

    def get(self, key: str) -> bytes | None:
        """Return a row's value."""
        if unsaved := self._unsaved.get(key):
            return unsaved[0]
        items = self.read(lambda reader: reader.get(self.name, [key]))
        return items[0].value if items else None

    def scan(self, prefix: str, after: str = "", limit: int = PAGE_ROWS) -> list[tuple[str, bytes]]:
        """Return the first rows with a prefix whose keys follow `after`."""
        changed = {key: row[0] for key, row in self._unsaved.items() if key > after and key.startswith(prefix)}
        items = self.read(lambda reader: reader.scan(self.name, after + "\0", prefix, limit + _deletions(changed)))
        return sorted(_existing({**{item.key: item.value for item in items}, **changed}))[:limit]

    def scan_back(self, prefix: str, before: str, limit: int) -> list[tuple[str, bytes]]:
        """Return the last rows with a prefix whose keys precede `before`, in descending order."""
        changed = {key: row[0] for key, row in self._unsaved.items() if key < before and key.startswith(prefix)}
        items = self.read(lambda reader: reader.scan_back(self.name, before, prefix, limit + _deletions(changed)))
        return sorted(_existing({**{item.key: item.value for item in items}, **changed}), reverse=True)[:limit]

    def keys(self, prefix: str, limit: int = PAGE_ROWS) -> list[str]:
        """Return the first keys with a prefix, without loading their values."""
        changed = {key: row[0] for key, row in self._unsaved.items() if key.startswith(prefix)}
        keys = self.read(lambda reader: reader.keys(self.name, limit + _deletions(changed), prefix))
        return sorted(key for key, _ in _existing({**dict.fromkeys(keys, b""), **changed}))[:limit]

    def read_log(self, row: TaskRow, log: str, after: int) -> list[bytes]:
        """Return a page of the stored entries that follow index `after`; empty at the end."""
        prefix, entries, size_bytes = log_prefix(row) + log, list[bytes](), 0
        count = {STEPS: row.steps, OUTPUTS: row.task.outputs, LINES: row.lines}[log]
        while (index := after + len(entries)) < count and size_bytes < PAGE_BYTES and len(entries) < PAGE_ENTRIES:
            if not (page := self.scan(prefix, f"{prefix}{index:08x}", min(16, count - index))):
                break
            for key, value in page:
                if size_bytes < PAGE_BYTES:
                    entries += JournalBatch.FromString(value).entries[after + len(entries) - int(key[-8:], 16) :]
                    size_bytes += len(value)
        return entries

    def arguments(self, row: TaskRow) -> str:
        """Return a task's arguments."""
        return row.task.arguments or (self.get(log_prefix(row) + ARGUMENTS) or b"").decode()

    # Writing

    @property
    def batch(self) -> RowBatch:
        """The batch that changes are added to."""
        if self._open is None:
            self._open = RowBatch(self)
            self._batches = self._batches or deque()
            self._batches.append(self._open)
            self.owner.batches.append(self._open)
        return self._open

    def put(self, key: str, value: bytes | None) -> None:
        """Write a row, or delete it with None."""
        batch = self._open or self.batch
        batch.rows[key], self._unsaved[key] = value, (value, batch)
        batch.size_bytes += len(key) + len(value or b"")

    def append(self, row: TaskRow, log: str, count: int, entries: Sequence[bytes], tails: Tails) -> int:
        """Add entries to a log that has `count` of them, and return its new length.

        `tails` has the entries of each log's last row while that is small. New ones join them, to save rows.
        """
        prefix, start, size_bytes = log_prefix(row) + log, 0, 0
        if (tail := tails.pop(log, None)) and sum(map(len, (*tail, *entries))) <= TAIL_BYTES:
            self.put(f"{prefix}{count:08x}", None)
            row.log_bytes -= sum(map(len, tail)) + 2 * len(tail) + len(prefix)
            count, entries = count - len(tail), [*tail, *entries]
        for end, entry in enumerate(entries, 1):
            size_bytes += len(entry) + 2  # With its tag and length, so that even an empty one counts.
            if size_bytes >= ROW_BYTES or end == len(entries):
                self.put(f"{prefix}{count + end:08x}", JournalBatch(entries=entries[start:end]).SerializeToString())
                row.log_bytes += size_bytes + len(prefix)
                tails[log] = entries[start:end] if size_bytes < TAIL_BYTES else ()
                start, size_bytes = end, 0
        return count + len(entries)

    def evaluate(self, request: WriteRequest) -> Verdict:
        """Check a change to the user's state without writing it. Raises InvalidRequest if it is malformed."""
        context = self.owner.context
        writes.check_write(request)
        return self.read(lambda reader: writes.evaluate(request, reader, context.overlay, context.state_settings))

    def apply(self, accepted: Accept) -> None:
        """Add a change that `evaluate` has just accepted to the batch."""
        for key, value in accepted.rows.items():
            self.put(key, value)
        self.batch.state_writes.append(accepted.write)
        self.owner.context.overlay.add(accepted.write)
        self.owner.context.has_state_writes = True

    def later(self, effect: Callable[..., object], *arguments: object) -> None:
        """Call a function once all changes so far are durable, and this owner is known to be current."""
        (self._open or self.batch).effects.append(partial(effect, *arguments))

    def cut(self) -> None:
        """Start a new batch if the current one is large. Call it only where the rows written so far are consistent."""
        if self._open and self._open.size_bytes >= RECORD_BYTES:
            self._open = None

    def close_batch(self) -> None:
        """End the current batch, which is about to be submitted."""
        self._open = None

    def complete(self, batch: RowBatch) -> None:
        """Mark a batch as durable, and run the callbacks of the completed batches in order."""
        batch.is_complete = True
        while self._batches and self._batches[0].is_complete:
            done = self._batches.popleft()
            for key in done.rows:
                if self._unsaved[key][1] is done:
                    del self._unsaved[key]
            if not self._batches:  # An empty deque takes 600 bytes, and a dictionary never shrinks.
                self._batches, self._unsaved = None, {}
            for effect in done.effects:
                effect()

    @property
    def is_writing(self) -> bool:
        """Whether any batch is incomplete."""
        return bool(self._batches)


def _deletions(rows: dict[str, bytes | None]) -> int:
    return sum(value is None for value in rows.values())


def _existing(rows: dict[str, bytes | None]) -> Iterator[tuple[str, bytes]]:
    return ((key, value) for key, value in rows.items() if value is not None)
