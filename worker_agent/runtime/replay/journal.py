"""The entries of a task's step log, and which of them a replay must match. Pure.

An entry's *path* identifies its call: the path of the enclosing step, the call's digest, and its occurrence among equal
calls. Entries are numbered as they end. Each also has the number of the last one that had been returned when its call
began, so the journal shows which calls may depend on which.

The log is only appended to. A `revision` entry drops earlier entries, or *releases* them: a replay may still use a
released entry, but does not have to match it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from worker_agent.runtime.requests import Checkpoint, EntryKind, JournalEntry

Role: TypeAlias = Literal["effect", "model", "read", "time", "bookkeeping"]
"""The kind of call. A "model" call may be repeated after a state conflict. A random value counts as a "time"."""

NOTES = "/notes/"
"""The path prefix of notes, the entries with which an adapter records the progress of a running step."""
PART = "/+"
"""Precedes the name of a part in a path. See `Adapter.divide`."""
_UNCHANGED = "0"
"""Stored in place of a read's value if the previous read with that name had the same value."""
_encode = json.JSONEncoder(separators=(",", ":")).encode


@dataclass(eq=False, slots=True)
class CallRecord:
    """A call and, once it has ended, its outcome."""

    kind: EntryKind
    path: str
    name: str
    role: Role
    began: int = 0
    number: int = 0
    is_ordered: bool = False
    """Whether a replay must match it, in the recorded order. Otherwise it is used only if the same call is made."""
    output: list[list[int]] = field(default_factory=list)
    details: list[Any] = field(default_factory=list)
    """A step's `FileChanges`. For the end of a wait, its signal's name, id and sender, or its task's id."""
    value: str = ""
    started_ms: int = 0
    finished_ms: int = 0
    logs: dict[str, list[str]] = field(default_factory=dict)
    """What to append to the user's logs in the same write."""
    events: Sequence[JournalEntry] = ()
    """What to add to threads in the same write."""
    checkpoint: Checkpoint | None = None
    """A resident's files, to store in the same write."""
    is_progress: bool = False
    """Whether it is a note that counts as a finished step."""

    @property
    def is_cancellation(self) -> bool:
        """Whether the call was cancelled."""
        return self.kind == "failure" and not json.loads(self.value)["classes"]

    @property
    def is_success(self) -> bool:
        """Whether it did something that may have compensated for a failure."""
        return self.kind != "failure" and self.role in ("effect", "model")


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path


class Journal:
    """What earlier attempts have recorded, and what this one has not written yet."""

    def __init__(self) -> None:
        self.unmatched: dict[str, CallRecord] = {}
        """The entries of earlier attempts that the handler has not matched yet, by path, oldest first."""
        self.values: dict[str, CallRecord] = {}
        """The entries from `Replay.remember`, by name."""
        self.unfinished: set[str] = set()
        """The paths of the steps that a replay must enter to match the entries inside."""
        self.unsent: list[CallRecord] = []
        self.last_number = 0
        self.commits = 0
        self.stale_key = ""
        """Set if the task is replayed because another writer has changed this key."""
        self._answers: dict[str, str] = {}

    def load(self, entries: Iterable[JournalEntry]) -> None:
        """Load the entries of earlier attempts, and forget the failures that a retry should try again."""
        records: dict[int, CallRecord] = {}
        segment: list[CallRecord] = []
        for entry in entries:
            path, role, *fields = json.loads(entry.key)
            record = CallRecord(entry.kind, path, entry.name, role, *fields)
            record.value, record.started_ms = entry.value, entry.started_unix_ms
            record.finished_ms, self.last_number = entry.finished_unix_ms, record.number
            if record.kind == "revision":
                self.stale_key = record.name or self.stale_key
                _revise(records, segment, record)
                continue
            records[record.number] = record
            segment.append(record)
            if record.kind == "read":
                if record.value != _UNCHANGED:
                    self._answers[record.name] = record.value
                record.value = self._answers[record.name]
            elif record.role == "effect":
                self.stale_key = ""
            if record.kind == "commit":
                self.commits, segment = self.commits + 1, []
        self._forget_failures(records, segment)
        self._index(records.values())

    def _forget_failures(self, records: dict[int, CallRecord], segment: list[CallRecord]) -> None:
        """Drop recorded failures so that their steps run again, except those that the handler may have compensated for.

        A failure is kept if a call that began after it, in the same enclosing step or handler, has succeeded. Reads and
        times that follow a dropped failure are dropped too, and other later entries are released.
        """
        if not (failures := [each for each in records.values() if each.kind == "failure"]):
            return
        last_success: dict[str, int] = {}
        for each in records.values():
            for step in ("", *_ancestors(each.path)) if each.is_success else ():
                last_success[step] = max(last_success.get(step, -1), each.began)
        ended = {each.path for each in records.values() if each.kind == "step"}
        first: dict[str, int] = {}
        dropped = []
        for each in sorted(failures, key=lambda each: each.path.count("/")):
            step = each.path.rpartition("/")[0]
            if each.number > last_success.get(step, -1) and ended.isdisjoint(_ancestors(each.path)):
                dropped.append(each.number)
                first.setdefault(step, each.number)
            else:
                ended.add(each.path)
        if not dropped:
            return
        released, earliest = list[int](), min(dropped)
        for each in records.values():
            if any(each.began >= first.get(step, math.inf) for step in ("", *_ancestors(each.path))):
                (dropped if each.role in ("read", "time") else released).append(each.number)
            # A call inside another step may have waited for a lock that the failed step held.
            elif each.began >= earliest and each.path.count("/") > 1:
                released.append(each.number)
        _revise(records, segment, self.revise(dropped, released))

    def _index(self, records: Iterable[CallRecord]) -> None:
        for record in records:
            self.unmatched.pop(record.path, None)
            (self.values if record.kind == "value" else self.unmatched)[record.path] = record
        for record in self.unmatched.values():
            if record.is_ordered:
                ancestors = list(_ancestors(record.path))
                record.is_ordered = not any(each in self.unmatched for each in ancestors)
                self.unfinished.update(ancestors if record.is_ordered else ())

    def add(self, record: CallRecord) -> CallRecord:
        """Number a call that has ended, and send it with the next write."""
        record.number = self.last_number = self.last_number + 1
        self.unsent.append(record)
        return record

    def revise(self, dropped: list[int], released: list[int], stale_key: str = "") -> CallRecord:
        """Add a revision. `stale_key` also drops that key's reads, and releases model calls, since the last commit."""
        return self.add(CallRecord("revision", "", stale_key, "bookkeeping", value=_encode([dropped, released])))

    def discard_inside(self, path: str) -> None:
        """Leave out the unsent reads and values inside a step that has finished, because no replay enters it."""
        if self.unsent:
            self.unsent = [
                each
                for each in self.unsent
                if each.kind not in ("read", "value") or not each.path.startswith(f"{path}/")
            ]

    def to_entry(self, record: CallRecord) -> JournalEntry:
        """Convert a record to its stored form. Call it in log order, because repeated read values are abbreviated."""
        value = record.value
        if record.kind == "read":
            if self._answers.get(record.name) == value:
                value = _UNCHANGED
            self._answers[record.name] = record.value
        key = [record.path, record.role, record.began, record.number, record.is_ordered, record.output, record.details]
        return JournalEntry(record.kind, _encode(key), record.name, value, record.started_ms, record.finished_ms)


def _revise(records: dict[int, CallRecord], segment: list[CallRecord], revision: CallRecord) -> None:
    dropped, released = json.loads(revision.value)
    if revision.name:
        dropped += [each.number for each in segment if each.kind == "read" and each.name == revision.name]
        released += [each.number for each in segment if each.role == "model"]
    for number in dropped:
        records.pop(number, None)
    for number in records.keys() & released:
        records[number].is_ordered = False
