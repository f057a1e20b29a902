"""One entry of a task's step log, and its stored form. Pure.

The invariant: a call has the same *path* in every attempt. A path consists of the path of the enclosing step, the
call's digest, and its occurrence among equal calls, as in "/3fa1.1/9c04.2". The handler's own path is "".

Entries are numbered as they end. Each also has the number of the last one that had been returned when its call began,
so the journal shows which calls may depend on which.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TypeAlias

import msgspec

from coordinator.features.tasks.entry_details import EntryDetails, FileChanges, RecordedRequest, Role, WakeCause
from worker_agent.common.protocol.requests import Checkpoint, EntryKind, JournalEntry

Logs: TypeAlias = dict[str, list[str]]
"""JSON values to append to a user's logs, by key."""

HANDLER_PATH = ""
NOTES = "/notes/"
"""The path prefix of notes, the entries with which an adapter records the progress of a running step."""
PART = "/+"
"""The separator in a path between a step and one of the parts into which `Adapter.divide` has split it."""

EARLY_COMMIT = "commit before an action"
"""The name of a commit point that is neither a wait nor a call of `ctx.commit`."""

compact_json = json.JSONEncoder(separators=(",", ":")).encode


class AcceptedRequest(msgspec.Struct, frozen=True):
    """A changed request of `ctx.llm` for which an operator has allowed the recorded reply to be reused."""

    number: int
    """The number of the journal entry that holds the reply."""
    path: str
    """The path that an entry of this request would have."""
    request: RecordedRequest


@dataclass(eq=False, slots=True)
class CallRecord:
    """A journal entry in memory: a `ctx` call and, once the call has ended, its outcome."""

    kind: EntryKind
    _: KW_ONLY
    path: str
    name: str
    role: Role
    began_after: int = 0
    """The number of the last entry that had been returned to the handler when this call began."""
    number: int = 0
    """Its position in the step log, from 1. It is 0 until the call has ended."""
    is_ordered: bool = False
    """Whether a replay must match it, in the recorded order. Otherwise it is used only if the same call is made."""
    value: str = ""
    """The call's result or stored exception as JSON, or the reference of a blob with that JSON."""
    started_ms: int = 0
    finished_ms: int = 0
    output: Sequence[int] = ()
    """The indexes of the values that a step has emitted."""
    file_changes: list[FileChanges] = field(default_factory=list)
    """What a step has changed in the open workspace. It has at most one item."""
    woken_by: WakeCause | None = None
    """In a "wake" entry, the signal or task that has ended the wait. None if the wait has timed out."""
    inputs: Mapping[str, str] | None = None
    """For a step, a short hash of each input by its name (`CallIdentity.inputs`), to report which one has changed."""
    request: RecordedRequest | None = None
    """For a call of `ctx.llm`, the digests and position of its request. None for other calls."""
    is_released: bool = False
    """Whether a revision has marked the entry as possibly outdated, and no identical call has confirmed it since.

    This is stored in `revision` entries, and not in the entry itself.
    """
    accepted: Sequence[AcceptedRequest] = ()
    """The changed model requests for which an operator has let this reply be reused. Only revisions store them."""

    # The rest is written together with the entry but is not part of it, so a loaded record does not have it.
    logs: Logs = field(default_factory=dict)
    events: Sequence[JournalEntry] = ()
    """The events to append to threads in the same write as this entry."""
    checkpoint: Checkpoint | None = None
    """The version of a resident's files to store in the same write as this entry."""
    is_progress: bool = False
    """Whether this is an `Adapter.note` that counts as a finished step for `timeout_s` and `attempts_max`."""

    @property
    def is_cancellation(self) -> bool:
        """Whether the call was cancelled. That is stored as a failure whose list of `Exception` classes is empty."""
        return self.kind == "failure" and not json.loads(self.value)["classes"]

    @property
    def is_success(self) -> bool:
        """Whether this is an effect or model call that did not fail, and so may have compensated for a failure."""
        return self.kind != "failure" and self.role in ("effect", "model")

    @property
    def is_commit_of_wait(self) -> bool:
        """Whether it is the commit point of a wait."""
        return self.kind == "commit" and not self.name


def parent_path(path: str) -> str:
    """Return the path of the step, or of the handler, in which a call was made."""
    return path.rpartition("/")[0]


def enclosing_steps(path: str) -> Iterator[str]:
    """Yield the paths of the steps around a call, innermost first."""
    path = parent_path(path)
    while path != HANDLER_PATH:
        yield path
        path = parent_path(path)


def depth(path: str) -> int:
    """Return the number of steps around a call."""
    return path.count("/") - 1


def to_entry(record: CallRecord, stored_value: str) -> JournalEntry:
    """Return a record's stored form."""
    details = EntryDetails(
        path=record.path,
        role=record.role,
        number=record.number,
        began_after=record.began_after,
        is_ordered=record.is_ordered,
        output_ranges=_to_ranges(record.output) if record.output else [],
        file_changes=record.file_changes,
        woken_by=record.woken_by,
        inputs=dict(record.inputs) if record.inputs else None,
        request=record.request,
    )
    return JournalEntry(
        kind=record.kind,
        name=record.name,
        value=stored_value,
        started_unix_ms=record.started_ms,
        finished_unix_ms=record.finished_ms,
        details=details.to_json(),
    )


def from_entry(entry: JournalEntry) -> CallRecord:
    """Decode a stored journal entry into a `CallRecord`. This is the inverse of `to_entry`."""
    details = EntryDetails.from_json(entry.details)
    return CallRecord(
        entry.kind,
        path=details.path,
        name=entry.name,
        role=details.role,
        began_after=details.began_after,
        number=details.number,
        is_ordered=details.is_ordered,
        value=entry.value,
        started_ms=entry.started_unix_ms,
        finished_ms=entry.finished_unix_ms,
        output=[index for start, stop in details.output_ranges for index in range(start, stop)],
        file_changes=details.file_changes,
        woken_by=details.woken_by,
        inputs=details.inputs,
        request=details.request,
    )


def _to_ranges(indexes: Sequence[int]) -> list[tuple[int, int]]:
    """Return indexes as (start, stop) pairs, in the same order. A streamed reply has thousands in a row."""
    ranges = []
    start = stop = indexes[0]
    for index in indexes:
        if index != stop:
            ranges.append((start, stop))
            start = index
        stop = index + 1
    ranges.append((start, stop))
    return ranges
