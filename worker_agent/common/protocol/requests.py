"""The requests that `ctx` makes of whatever runs its attempt: the executor, or `AppTester`. Values are JSON text.

To add a request, define its class here and add it to `RuntimeRequest`. mypy then reports each `match` that lacks it.
Class names and field order are also the wire format; see worker_agent/common/protocol/channel.py.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, NewType, Protocol, TypeAlias, cast

import msgspec

from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.usage import Usage
from coordinator.fleet.tasks.model import Priority
from coordinator.fleet.tasks.model_calls import ModelCall
from worker_agent.common.protocol.settings import CacheTuning

Response = NewType("Response", object)
"""A result that mypy has checked against its request. Only `Request.respond` creates one."""


class Request[R](msgspec.Struct, array_like=True, tag=True):
    """A call whose result has type R. Its fields have types that msgspec can validate."""

    def respond(self, result: R) -> Response:
        """Return `result` unchanged. This lets mypy check each case of a `match` against its own result type."""
        return cast(Response, result)


class Invocation(NamedTuple):
    """One attempt of a task, as sent to a handler process."""

    task_id: str
    attempt: int
    name: str
    user: str
    arguments: str
    idempotency_key: str
    trace_context: dict[str, str]
    may_resume: bool = True
    """Whether the journal may have entries."""
    restarts: int = 0
    """How many earlier attempts were stopped so that the next one could take a newer message."""
    user_key: str = ""
    """Encrypts the user's private entries on the cache servers."""
    is_shared: bool = False
    """Whether the process may run other attempts meanwhile."""
    task_class: str = ""
    """The task's priority class, such as "P0"."""
    patience_s: float = 1.0
    """How many seconds a replay may wait for the handler to repeat a recorded call before the task is paused."""
    was_paused: bool = False
    """Whether a blocked replay waits beyond `patience_s`, with `Linger`. Set after a pause, and in a rehearsal."""
    thread: str = ""
    thread_position: int = 0
    """The position of the turn's user message in `thread`. Both fields are set only for a turn."""
    accepted_differences: tuple[str, ...] = ()
    """The ids of the mismatches between code and journal (`Difference`) that an operator accepts for this attempt.

    The recorded replies and answers are used despite them. Those accepted in earlier attempts are in the journal.
    """
    is_same_code: bool = False
    """Whether the journal was written by the same code that runs now.

    If so, a model call may differ from the recorded one only in its system messages.
    """
    is_rehearsal: bool = False
    """Whether this replay only forecasts what the next attempt would do."""
    app_version: str = ""
    """The version of the app that runs the attempt, or "" outside a worker."""
    cluster_version: int = CLUSTER_VERSION
    """The cluster version when the task was accepted. The task keeps the rules of that version."""
    current_cluster_version: int = CLUSTER_VERSION
    """The cluster version now, which decides the forms that the attempt may store."""
    unset_fields: str = ""
    """The list of the unset fields in `arguments`, if they are the result of a pipeline's previous stage."""
    history: str = ""
    """The answer to a `ReadThread` for the history of `thread`, if the owner has just sent it with the assignment."""
    history_until_s: float = 0
    """When `history` is outdated, on the host's monotonic clock."""

    @property
    def is_strict(self) -> bool:
        """Whether a mistake that could give a wrong result is an error. A task from before version 3 must go on."""
        return self.cluster_version >= 3


@dataclass(frozen=True)
class Submission:
    """The fields of a TaskSubmission that a handler can set."""

    name: str
    arguments: str
    user: str
    priority: Priority
    delay_s: float
    deadline_s: float
    timeout_s: float
    idempotency_key: str
    """The key that deduplicates the submission within the parent task. The runtime adds the parent's key."""
    trace_context: dict[str, str]
    generation: int | None = None
    """For a task of another user: when the handler first submitted it, in Unix milliseconds.

    It keeps a replay from undoing a later erasure of that user.
    """
    is_detached: bool = False
    """Whether the child task continues if its parent is cancelled."""
    is_awaited: bool = False
    """Whether the parent waits for the child's result, so that the child is of no use after the parent's deadline."""
    thread: str = ""
    message: dict[str, Any] | None = None
    """The fields of the user's message to add to `thread`. Both are set only for a turn."""


@dataclass
class LogChange:
    """Uncommitted appends to a log and trims of it. See LogChange in state.proto."""

    values: list[str] = field(default_factory=list)
    trim_before: int = 0
    keep: int | None = None

    def first_after(self, first: int, end: int) -> int:
        """Return the position of the oldest entry after this change, given the log's positions before it."""
        return max(first, min(self.trim_before, end), 0 if self.keep is None else end + len(self.values) - self.keep)


@dataclass
class Changes:
    """What a handler has changed and not yet committed. All of it commits in one atomic write."""

    writes: dict[str, str | None] = field(default_factory=dict)
    """State values as JSON, joined with their unset fields (unset_lists.py). None deletes the key."""
    size_bytes: int = 0
    """The total size of the changes, which must fit one write."""
    logs: dict[str, LogChange] = field(default_factory=dict)
    """The appends and trims of logs, by state key. A key that is also in `writes` is deleted first."""
    deleted: dict[str, None] = field(default_factory=dict)
    """The keys of `writes` that were deleted at some point, and so may change between a value and a log."""
    frees_space: bool = False
    """Whether it deletes or trims anything."""
    taken: list[str] = field(default_factory=list)
    """The ids of the messages that `ctx.take_pending` has returned."""
    schedules: dict[str, str | None] = field(default_factory=dict)
    """Hex-encoded ScheduleDefinitions by name; None deletes the schedule."""
    children: dict[str, Submission] = field(default_factory=dict)
    """The delayed child tasks to submit with the commit, by task id."""

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to commit."""
        return not (self.writes or self.logs or self.taken or self.schedules or self.children)


class ReadState(Request[str | None]):
    """Return the committed value of one of the user's keys, which may be a reference (values.py)."""

    key: str
    is_fresh: bool = False
    """Whether to read the latest value, without letting later reads or the commit depend on it."""
    transaction: int = 0
    """The number of the `Transact` that the read belongs to, or 0. Each transaction's reads are tracked separately."""


class ReadLog(Request[str | None]):
    """Return a page of a committed log as JSON: [first, end, start, entries]. See LogRange and LogPage in state.proto.

    `first` and `end` stay as they were at the first read. If `start` is later than requested, entries were trimmed.
    None means that the key holds a value, which `ReadState` then returns.
    """

    key: str
    start: int
    last: int | None
    limit: int
    is_fresh: bool = False
    transaction: int = 0


class ReadKeys(Request[str | None]):
    """Return the user's committed keys with a prefix, as a JSON array."""

    prefix: str
    is_fresh: bool = False
    transaction: int = 0


class ReadThread(Request[str]):
    """Return the ThreadPage for a ThreadRange with these fields, in base64. It is empty if there is no thread."""

    thread: str
    before: int
    limit: int
    view: str = "all"
    as_of: int = 0
    summary: int = 0
    after: int | None = None


class SearchThreads(Request[str]):
    """Return the ThreadMatches for a ThreadSearch with these fields, in base64."""

    query: str
    thread: str
    start: str
    limit: int


class ListThreads(Request[str]):
    """Return a ThreadList in base64."""

    start: str
    limit: int


class ReadSecret(Request[str | None]):
    """Return the current value of one of the user's secrets. It is recorded nowhere, and no commit depends on it."""

    name: str


class ReadConnection(Request[str]):
    """Return the ConnectionRow of one of the user's connections, in hexadecimal. Like a secret, it is not recorded."""

    name: str


class WriteConnection(Request[None]):
    """Apply a ConnectionWrite, in hexadecimal, and return once it is durable. Raises VersionConflict."""

    write: str


class ReadBrowserProfile(Request[str]):
    """Return the user's BrowserProfileRow, in base64. Like a secret, it is not recorded."""


class WriteBrowserProfile(Request[None]):
    """Apply a BrowserProfileWrite, in base64, and return once it is durable. Raises VersionConflict."""

    write: str


class CacheVersion(Request[tuple[int | None, CacheTuning]]):
    """Return a cache key's current version, or None if it is unavailable, and the cache tuning to apply."""

    key: str


class CacheInvalidate(Request[tuple[int, CacheTuning]]):
    """Invalidate a cache key by giving it a version that it never had. Return that version and the cache tuning."""

    key: str


EntryKind: TypeAlias = Literal[
    "step", "failure", "read", "value", "wait", "wake", "commit", "revision", "output", "retraction", "event"
]


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """One row of a task's journal. Output and retraction entries share one numbering, which starts at 1.

    An event is stored in a thread instead, together with the entry before it. Its key and value are a ThreadChange's.
    An event with a name only announces that step of a turn.
    """

    kind: EntryKind
    key: str = ""
    """For output, the step that emitted it (runtime/replay/output.py)."""
    name: str = ""
    """The step's name."""
    value: str = ""
    """JSON: a step's result, a failure's "type" and "message", an emitted value, or the retracted output indexes."""
    started_unix_ms: int = 0
    finished_unix_ms: int = 0
    details: str = ""
    """In the step log, an `EntryDetails` as JSON. The worker stores it without decoding it."""


class ReadJournal(Request[tuple[list[JournalEntry], str]]):
    """Return a page of the entries of earlier attempts, and the next cursor. The first and the last cursor are "".

    The step log comes in order, and then output and retractions in order.
    """

    cursor: str


class CheckpointSize(NamedTuple):
    """See ResidentSize in resident.proto."""

    bytes: int
    bytes_max: int
    files: int
    files_max: int


class Checkpoint(NamedTuple):
    """A version of a resident's files, and the lease under which it may be stored."""

    key: str
    root: str
    """The reference to the root of the stored files, or "" while there are no files."""
    task_id: str
    attempt: int
    size: CheckpointSize


class Append(Request[int | None]):
    """Append journal entries atomically, in call order.

    Wait until they are durable, unless all are output or retractions.

    Return what `StartStep` would return at that moment, or None if the next step must send its own `StartStep`.
    """

    entries: list[JournalEntry]
    is_lazy: bool = False
    """Whether to skip the wait: the call then returns None without suspending the caller, and raises nothing."""
    is_progress: bool = False
    """Whether an entry is a finished step, from which `timeout_s` and `attempts_max` count again."""
    logs: dict[str, list[str]] = msgspec.field(default_factory=dict)
    """The entries to append to the user's logs in the same write, by state key."""
    values: dict[str, str | None] = msgspec.field(default_factory=dict)
    """The state values to store in the same write, as JSON by key. None deletes the key."""
    checkpoint: Checkpoint | None = None
    is_failure_report: bool = False
    """Whether the entries are a `Journal.failure_report`, which is stored whole and only if the attempt fails.

    A replay loads them too, and their last entry drops the others.
    """

    @property
    def starting_step(self) -> str:
        """The name of the step that is about to begin, if the request only announces that."""
        if self.is_lazy and len(self.entries) == 1 and self.entries[0].kind == "event":
            return self.entries[0].name
        return ""


class StartStep(Request[int]):
    """Ask whether a step's function may run. Raises TaskCancelled.

    Return the cluster's time in Unix milliseconds if it may, or 0 if the worker is stopping.
    """

    frees_space: bool = False
    """Whether the uncommitted changes delete or trim anything.

    If not, and the user's storage is full, the task ends here, because it could not commit.
    """


class Linger(Request[None]):
    """Give a blocked replay more time to repeat a recorded call, and return when it should give up.

    Meanwhile the attempt holds no slot, and yields to any other task.
    """


class Now(Request[int]):
    """Return the cluster's time, in Unix milliseconds."""


class Commit(Request[None]):
    """Append journal entries, and commit `changes` atomically with the last one. Later reads see current state."""

    changes: Changes
    entries: list[JournalEntry]
    is_early: bool = False
    """Whether the commit only saves the changes ahead of an action. Such a commit does not reset the turn's limits."""


class Transact(Request[bool]):
    """Commit `changes` and `entry` if nothing that transaction `number` read has changed. Return whether it did."""

    number: int
    changes: Changes
    entry: JournalEntry
    refusal: JournalEntry
    """The journal entry to store in place of `entry` and `changes` if there is a conflict."""


class ForgetReads(Request[None]):
    """Make later reads see current state. A commit still requires the version that was read first."""


Activity: TypeAlias = Literal["running", "held", "awaiting", "committed"]
"""What a handler with a pending wait does. Except when it is running, it has no step in flight:

- held: it must stay in memory, for example because it waits inside a step.
- awaiting: it waits for a child, so it has not committed.
- committed: it is at a commit point.
"""


@dataclass(frozen=True)
class Signal:
    """The fields of a TaskSignal."""

    id: str
    name: str
    value: str
    sent_unix_ms: int
    sender: str = ""
    answers: str = ""
    asked_unix_ms: int = 0
    unset_fields: str = ""


@dataclass(frozen=True)
class Wakeup:
    """Why a `Wait` has returned."""

    now_unix_ms: int
    signals: list[Signal]
    """For each awaited signal name, the oldest pending signal that the wait accepts."""
    must_suspend: bool = False
    """The handler should raise Suspended. The task then runs again when the wait's condition holds."""


LISTED_CHILDREN_MAX = 50
"""How many children a `Wait` normally lists. Each child's end causes another one, so the list must not grow."""


class Wait(Request[Wakeup]):
    """Wait for a time, a signal or the advice to suspend. It replaces the previous wait, and may be cancelled."""

    activity: Activity
    until_unix_ms: int
    """The time at which the wait ends, or 0 for no time limit."""
    signals: list[str]
    children: list[str]
    """Up to `LISTED_CHILDREN_MAX` of the tasks whose results are awaited through `Result`.

    A handler that is advised to suspend, and has left some out, first waits again with all of them.
    """
    since_unix_ms: int = 0
    """When the latest wait for a time or a signal began."""
    senders: list[str] = msgspec.field(default_factory=list)
    """Who may send each signal, as "SIGNAL SENDER" items. A signal without any may come from anybody but the user."""
    schemas: dict[str, str] = msgspec.field(default_factory=dict)
    """By signal name, the JSON Schema that its value must fit."""


class DropSignals(Request[None]):
    """Discard pending signals that the journal has consumed."""

    ids: list[str]


class SendSignal(Request[None]):
    """Send a signal to a task. Its id must be the same in every attempt."""

    task_id: str
    signal: Signal


class ReserveOutcome(NamedTuple):
    """The reply to `ReserveTokens`."""

    reservation_id: str
    """The id of the new reservation, or "" if the call is throttled. The other fields then say why."""
    delay_s: float = 0
    reason: str = ""
    budget_renews_unix_ms: int = 0
    """When the budget renews, if the call is throttled by a used-up daily or monthly budget. Otherwise 0."""


class ReserveTokens(Request[tuple[str, float, str, int]]):
    """Reserve tokens and money against the quotas, before a paid call. Return the fields of a `ReserveOutcome`."""

    tokens: float
    cost_usd: float | None
    """The estimated cost to reserve along with `tokens` while the call runs, or None if the price is unknown."""
    usage: Usage
    """The usage that must fit the limits. It is charged if the reservation is never updated or settled."""
    model: str
    record: ModelCall | None
    """The record of the call to add to the journal if the reservation is never settled."""
    frees_space: bool = False
    """Whether the uncommitted changes delete or trim anything. If not, a user's full storage ends the task here."""
    is_sent: bool = False
    """Whether the call has been made already, in which case no limit refuses it."""
    is_model_call: bool = True
    """Whether the reservation is for a model call. For anything else, such as an SMS, only the cost limits apply."""
    usage_max: Usage | None = None
    """The most that the call can use. This amount is reserved in the user's budgets."""


class ReportUsage(Request[None]):
    """Replace the `usage` of an open reservation."""

    reservation_id: str
    usage: Usage


class SettleTokens(Request[None]):
    """Close a reservation and charge the actual usage, even in a stopped attempt.

    If `reservation_id` is empty, the call is only recorded.
    """

    reservation_id: str
    usage: Usage
    record: ModelCall | None
    is_still_read: bool = False
    """Whether the call was stopped but its response is still being read, so that `usage` is provisional.

    The executor then gets the final usage with `ReadStoppedCall` before it replies.
    """


class AwaitProvider(Request[bool]):
    """Wait before a model call is sent again. Return False if it may not wait, or the worker is stopping.

    The task shows as waiting until `EndProviderWait`.
    """

    call: int
    """A number that identifies the model call among the attempt's waiting calls."""
    fault: str
    """The provider's fault, if it is known. Operators see it, so it must not quote a prompt."""
    delay_s: float
    failed_s: float
    """How long the failed try took. Like the delay, it does not count towards the task's timeout."""


class EndProviderWait(Request[None]):
    """Report that a model call that has waited with `AwaitProvider` will not be retried again."""

    call: int


class Submit(Request[str]):
    """Submit a child task and return its id."""

    submission: Submission


class CheckSubmission(Request[str]):
    """Raise the error that would refuse a child task, or return the id that it would get. Nothing is queued."""

    submission: Submission


class ListSchedules(Request[str]):
    """Return the `runs_per_minute` of the user's committed schedules by name, as a JSON object."""


class Result(Request[tuple[str, str]]):
    """Wait for a task. Return its result, as from `store_value` and joined with its unset fields, and its user."""

    task_id: str


class TakePending(Request[list[tuple[str, str]]]):
    """Reserve queued messages, and return the id and arguments of each. See TakeRequest in dispatch.proto."""

    recorded_ids: list[str]
    room: int
    known_ids: list[str]


class StopForMessage(Request[None]):
    """End the attempt because a newer message has interrupted it.

    The task restarts at once or, if `steps_aside` is set, moves behind the serial tasks that are queued after it.
    """

    message_id: str
    steps_aside: bool


class OpenBlob(Request[tuple[str, bool]]):
    """Start a blob upload. Return the blob's id, and whether its content is already stored completely.

    In all blob requests, a `user` of None means the task's own user. See `BlobStore.open` and `TaskBlobs`.
    """

    user: str | None
    digest: str
    is_temporary: bool
    generation: int | None


class WriteBlobPart(Request[None]):
    """Store a compressed part, given as base64."""

    user: str | None
    blob_id: str
    index: int
    data: str


class FinishBlob(Request[None]):
    """Complete an upload. See FinishBlobRequest in blob.proto."""

    user: str | None
    blob_id: str
    size_bytes: int
    links: list[str]


class ReadBlobPart(Request[str]):
    """Return a compressed part as base64."""

    user: str | None
    blob_id: str
    index: int


class ListBlobs(Request[tuple[dict[str, int], str]]):
    """Return a page of committed names with their sizes, and the first name of the next page or ""."""

    user: str | None
    prefix: str
    from_name: str


class StartSandbox(Request[dict[str, str]]):
    """Start the attempt's sandbox on a workspace, and return the environment of its programs. Raises ConfigError."""

    workspace: str
    bytes_max: int
    files_max: int


class FreezeSandbox(Request[None]):
    """Freeze or thaw the sandbox's programs."""

    is_frozen: bool


class StopSandbox(Request[str]):
    """Kill the sandbox's programs, even in a stopped attempt. Return why they were killed earlier, or "".

    Raises Overloaded if they were killed because the worker's disk is short of space.
    """


class UseNetwork(Request[None]):
    """Count bytes that a proxy has transferred for the user, and wait until the user is within the bandwidth limit."""

    size_bytes: int


EVICT, LEAVE = "evict", "leave"
"""The signals that ask a resident's task to sleep: another needs its memory, or it cannot stay on its instance."""


ResidentState: TypeAlias = Literal["idle", "busy", "stopping"]


class ReportResident(Request[int]):
    """Set the state of the attempt's resident, and return `Now`. See ResidentReport in resident.proto."""

    state: ResidentState


class ConfirmLease(Request[float]):
    """Wait until no other copy of the attempt's resident can reach the network.

    Return the number of seconds for which that is guaranteed.
    """


SandboxRequest: TypeAlias = StartSandbox | FreezeSandbox | StopSandbox
BlobRequest: TypeAlias = OpenBlob | WriteBlobPart | FinishBlob | ReadBlobPart | ListBlobs

RuntimeRequest: TypeAlias = (
    ReadState
    | BlobRequest
    | SandboxRequest
    | UseNetwork
    | ReportResident
    | ConfirmLease
    | ReadLog
    | ReadKeys
    | ReadThread
    | ListThreads
    | SearchThreads
    | ReadSecret
    | ReadConnection
    | WriteConnection
    | ReadBrowserProfile
    | WriteBrowserProfile
    | CacheVersion
    | CacheInvalidate
    | ReadJournal
    | Append
    | StartStep
    | Linger
    | Now
    | Commit
    | Transact
    | ForgetReads
    | Wait
    | DropSignals
    | SendSignal
    | ReserveTokens
    | ReportUsage
    | SettleTokens
    | AwaitProvider
    | EndProviderWait
    | Submit
    | CheckSubmission
    | ListSchedules
    | Result
    | TakePending
    | StopForMessage
)


class Runtime(Protocol):
    """Performs the effects of one attempt."""

    def call[R](self, request: Request[R]) -> Awaitable[R]:
        """Perform a `RuntimeRequest` and return its result."""
