"""One entry of a task's step log, and its stored form. Pure.

A `CallRecord` is created when a call begins, and filled in while the call runs. When the call ends, `Journal.add` gives
it a number, and `to_entry` makes its stored form. A later attempt gets it back with `from_entry`.

Invariants:
1. A call has the same `path` in every attempt (paths.py). That is how a replay finds its entry.
2. `number` is 0 until the call has ended. Numbers ascend through the log, in the order in which the calls ended. They
   have gaps, because an entry that no replay can need is not stored.
3. `began_after < number`. A call can depend on an entry only if that entry's number is at most its `began_after`.
4. `from_entry` restores exactly the fields in the first two groups of `CallRecord`. The third group comes from
   revisions, and the fourth is stored outside the log.
5. A stored entry never changes. A later entry with the same path replaces it, or a "revision" entry amends it. Changing
   a loaded record affects only the current attempt.

Example: a handler runs two steps side by side, of which the second ends first, and then a third.

    flight, hotel = await asyncio.gather(ctx.step("flight", book_flight), ctx.step("hotel", book_hotel))
    await ctx.step("pay", pay, flight, hotel)

    number  kind  name    path     began_after
    1       step  hotel   /9c04.1  0
    2       step  flight  /3fa1.1  0            It began before "hotel" had returned, so it cannot depend on that.
    3       step  pay     /77d0.1  2            It may depend on both.

A replay returns "hotel" before "flight" again (order.py).

To store another field, add it with a default to `CallRecord` and to `EntryDetails`, whose field names are the stored
format, and copy it in `to_entry` and `from_entry`. The entries of tasks that are under way then get the default.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TypeAlias

import msgspec

from coordinator.fleet.tasks.entry_details import EntryDetails, FileChanges, RecordedRequest, Role, WakeCause
from worker_agent.common.protocol.requests import Checkpoint, EntryKind, JournalEntry

Logs: TypeAlias = dict[str, list[str]]
"""JSON values to append to a user's logs, by key."""

EARLY_COMMIT = "commit before an action"
"""The name of a commit point that is neither a wait nor a call of `ctx.commit`."""


class AcceptedRequest(msgspec.Struct, frozen=True):
    """A changed request of `ctx.llm` for which an operator has allowed the recorded reply to be reused."""

    number: int
    """The number of the journal entry that holds the reply."""
    path: str
    """The path that an entry of this request would have."""
    request: RecordedRequest


@dataclass(eq=False, slots=True)
class CallRecord:
    """A journal entry in memory: a `ctx` call and, once the call has ended, its outcome.

    Records are compared and hashed by identity, because `Order` keeps them as keys while their fields change.
    """

    # 1. The call. These fields are stored.
    kind: EntryKind
    """What the entry records:

    - "step", "read": the result of such a call. An adapter's note is a "step" too.
    - "failure": the exception or the cancellation of a call, which had another kind while it ran.
    - "wait", "wake": the start and the end of a wait.
    - "commit": a commit point.
    - "value": a value that is looked up by its `path`, and not matched with a call (values.py).
    - "revision": a change to earlier entries (`Revision`).
    """
    _: KW_ONLY
    path: str
    name: str
    """The name that people see, such as the step's."""
    role: Role
    """What the call does to the world. It decides what a retry or a conflict may repeat."""
    began_after: int = 0
    """The number of the last entry that had been returned to the handler when this call began.

    It is 0 if the call ended after the handler had raised, because nothing then depends on it (../matching.py).
    """
    is_ordered: bool = False
    """Whether a replay must match it, in the recorded order. Otherwise it is used only if the same call is made.

    A revision can clear it.
    """
    started_ms: int = 0
    inputs: Mapping[str, str] | None = None
    """For a step, a short hash of each input by its name (`CallIdentity.inputs`), to report which one has changed."""
    request: RecordedRequest | None = None
    """For a call of `ctx.llm`, the digests and position of its request. None for other calls."""

    # 2. Its outcome. These fields are stored too.
    number: int = 0
    """Its number in the step log, from 1. It is 0 until the call has ended."""
    value: str = ""
    """The call's result or stored exception as JSON, or the reference of a blob with that JSON."""
    finished_ms: int = 0
    output: Sequence[int] = ()
    """The indexes of the values that a step has emitted."""
    file_changes: list[FileChanges] = field(default_factory=list)
    """What a step has changed in the open workspace. It has at most one item."""
    woken_by: WakeCause | None = None
    """In a "wake" entry, the signal or task that has ended the wait. None if the wait has timed out."""

    # 3. What later "revision" entries say about it. `Journal.load` sets these fields.
    is_released: bool = False
    """Whether a revision has marked the entry as possibly outdated, and no identical call has confirmed it since."""
    accepted: Sequence[AcceptedRequest] = ()
    """The changed model requests for which an operator has let this reply be reused."""

    # 4. What `JournalWriter` sends in the same write, so that it is stored if and only if the entry is.
    logs: Logs = field(default_factory=dict)
    events: Sequence[JournalEntry] = ()
    """The events to append to threads."""
    checkpoint: Checkpoint | None = None
    """The version of a resident's files to store."""
    is_progress: bool = False
    """Whether this is an `Adapter.note` that counts as a finished step for `timeout_s` and `attempts_max`."""

    @property
    def is_cancellation(self) -> bool:
        """Whether the call was cancelled."""
        if self.kind != "failure":
            return False
        # A failure lists the subclasses of `Exception` that it is an instance of, and `CancelledError` is none.
        failure = json.loads(self.value)
        return not failure["classes"]

    @property
    def is_final_failure(self) -> bool:
        """Whether the call has raised an exception that no retry may repeat; see `mark_final`."""
        return self.kind == "failure" and "is_final" in json.loads(self.value)

    @property
    def is_success(self) -> bool:
        """Whether this is an effect or model call that did not fail, and so may have compensated for a failure."""
        return self.kind != "failure" and self.role in ("effect", "model")

    @property
    def is_commit_of_wait(self) -> bool:
        """Whether it is the commit point of a wait. No call corresponds to that, so it has no name."""
        return self.kind == "commit" and not self.name


def to_entry(record: CallRecord, stored_value: str) -> JournalEntry:
    """Return a record's stored form.

    Args:
        stored_value: `record.value`, or the abbreviation that `Journal.to_entry` uses for a repeated read.
    """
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
        output=_from_ranges(details.output_ranges),
        file_changes=details.file_changes,
        woken_by=details.woken_by,
        inputs=details.inputs,
        request=details.request,
    )


def _to_ranges(indexes: Sequence[int]) -> list[tuple[int, int]]:
    """Return one or more indexes as (start, stop) pairs, in the same order: [1, 2, 3, 7] becomes [(1, 4), (7, 8)].

    A streamed reply has thousands in a row.
    """
    ranges = []
    start = indexes[0]
    stop = start
    for index in indexes:
        continues_range = index == stop
        if not continues_range:
            ranges.append((start, stop))
            start = index
        stop = index + 1
    ranges.append((start, stop))
    return ranges


def _from_ranges(ranges: Sequence[tuple[int, int]]) -> list[int]:
    """Return the indexes in some (start, stop) pairs. This is the inverse of `_to_ranges`."""
    indexes: list[int] = []
    for start, stop in ranges:
        indexes += range(start, stop)
    return indexes
