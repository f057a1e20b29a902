"""The rows of a journal, which are hidden keys of its user. Pure.

    head/TASK           the JournalHead
    open/TASK           while it has no outcome: the assignment that opened it, to restore a lost queue record
    done/TIME/TASK      once it has one: "TOKEN BYTES", for collection in order of age
    rows/TOKEN/LOG/N    a JournalBatch whose last entry has index N; written once and never changed

The logs are steps, outputs and lines. A fourth, retractions, repeats those entries of outputs, so that a late reader
can skip what was retracted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import NamedTuple, Self

from coordinator.api.v1.journal_pb2 import JournalBatch, JournalHead
from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.model.keys import JOURNAL_PREFIX, key_hash

HEAD, OPEN, DONE, ROWS = (f"{JOURNAL_PREFIX}{name}/" for name in ("head", "open", "done", "rows"))
STEPS, OUTPUTS, LINES, RETRACTIONS = "steps", "outputs", "lines", "retractions"
LOGS = {"step": STEPS, "failure": STEPS, "read": STEPS, "output": OUTPUTS, "retraction": OUTPUTS, "line": LINES}
LOGS |= dict.fromkeys(("wait", "wake", "value", "commit", "pin", "unpin", "call"), STEPS) | {"inputs": LINES}
"""The log of each kind of entry. JournalHead counts the entries in a field of the same name."""
SYSTEM_KEYS = 256
"""Tasks without a user share this many system keys. One key each would split shards, which count their users."""
ROW_BYTES = 256 << 10
"""A batch ends once it has this size."""


class Address(NamedTuple):
    """Where a task's journal is."""

    owner: str
    """A user or a system key."""
    task_id: str

    @classmethod
    def of(cls, task_id: str, user: str) -> Self:
        """Locate the journal of a task, whose user may be empty."""
        return cls(user or f"{JOURNAL_PREFIX}{key_hash(task_id) % SYSTEM_KEYS}", task_id)


def token_prefix(task_id: str) -> str:
    """Return the start of a task's journal tokens. It lets a shard tell whose rows an instance asks for."""
    return hashlib.blake2b(task_id.encode(), digest_size=8).hexdigest()


def row_key(token: str, log: str, index: int) -> str:
    """Return the key of the batch that ends at `index`. A scan from it finds the batch that contains that entry."""
    return f"{ROWS}{token}/{log}/{index:010d}"


def done_key(task_id: str, finished_ms: int) -> str:
    """Return a finished journal's key in the collection index."""
    return f"{DONE}{finished_ms:014d}/{task_id}"


def add_entries(request: WriteRequest, head: JournalHead, entries: Iterable[JournalEntry]) -> None:
    """Number new entries, count them in `head`, and add their rows to `request`."""
    rows: dict[str, list[list[JournalEntry]]] = {}
    room_bytes: dict[str, int] = {}
    for entry in entries:
        log = LOGS[entry.kind]
        entry.index = getattr(head, log) + 1
        setattr(head, log, entry.index)
        if log == STEPS:
            head.is_at_commit_point = entry.kind == "commit"
            if head.is_at_commit_point:
                head.committed_attempt = entry.attempt
        for name in (log, RETRACTIONS) if entry.kind == "retraction" else (log,):
            if room_bytes.get(name, 0) <= 0:
                rows.setdefault(name, []).append([])
                room_bytes[name] = ROW_BYTES
            rows[name][-1].append(entry)
            room_bytes[name] -= entry.ByteSize()
    for name, batches in rows.items():
        for batch in batches:
            key, value = row_key(head.token, name, batch[-1].index), JournalBatch(entries=batch).SerializeToString()
            request.mutations.add(key=key, put=value)
            head.bytes += len(key.encode()) + len(value)
