"""The requests that `ctx` makes of whatever runs its attempt: the executor, or `AppTester`. Values are JSON text.

To add a request, define its class here and add it to `RuntimeRequest`. mypy then reports each `match` that lacks it.
Class names and field order are also the wire format; see worker_agent/common/protocol/channel.py.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, Generic, Literal, NamedTuple, NewType, Protocol, TypeAlias, TypeVar, cast

import msgspec

from coordinator.common.model.usage import Usage
from coordinator.features.tasks.model import Priority
from coordinator.features.tasks.model_calls import ModelCall
from worker_agent.common.protocol.settings import CacheTuning

R = TypeVar("R")

Response = NewType("Response", object)
"""A result that mypy has checked against its request. Only `Request.respond` creates one."""


class Request(msgspec.Struct, Generic[R], array_like=True, tag=True):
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
    """Such as "P0"."""
    patience_s: float = 1.0
    """How long a replay may be blocked by an unmatched entry before its task is paused."""
    was_paused: bool = False
    """Whether a replay that has run out of patience should `Linger` first."""
    thread: str = ""
    thread_position: int = 0
    """For a turn: its thread, and the position of its message there."""
    accepted_differences: tuple[str, ...] = ()
    """The ids of the differences despite which an operator lets the recorded replies and answers stand, in this
    attempt. What earlier attempts have accepted is in the journal."""
    is_same_code: bool = False
    """Whether this very code has written the journal, so that only the system messages of a model call may differ."""
    is_rehearsal: bool = False
    """Whether this replay only forecasts what the next attempt would do."""
    app_version: str = ""
    """The version that runs it, or "" outside a worker."""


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
    """Unique only within the parent task. The runtime adds the parent's key."""
    trace_context: dict[str, str]
    generation: int | None = None
    """For another user: when the handler first asked for it, so that a replay cannot undo that user's erasure."""
    is_detached: bool = False
    """It continues if its parent is cancelled."""
    is_awaited: bool = False
    """The parent waits for it, so it is of no use after the parent's deadline."""
    thread: str = ""
    message: dict[str, Any] | None = None
    """For a turn: its thread, and the fields of the user's message."""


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
    """State values as JSON; None deletes the key."""
    size_bytes: int = 0
    """The total, which must fit one write."""
    logs: dict[str, LogChange] = field(default_factory=dict)
    """A key that is also in `writes` is deleted first."""
    deleted: dict[str, None] = field(default_factory=dict)
    """The keys of `writes` that were deleted at some point, and so may change between a value and a log."""
    frees_space: bool = False
    """Whether it deletes or trims anything."""
    taken: list[str] = field(default_factory=list)
    """The ids of the messages that `ctx.take_pending` has returned."""
    schedules: dict[str, str | None] = field(default_factory=dict)
    """Hex-encoded ScheduleDefinitions by name; None deletes the schedule."""
    children: dict[str, Submission] = field(default_factory=dict)
    """Delayed children by id."""

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to commit."""
        return not (self.writes or self.logs or self.taken or self.schedules or self.children)


class ReadState(Request[str | None]):
    """Return the committed value of one of the user's keys, which may be a reference (values.py)."""

    key: str
    is_fresh: bool = False
    """Read it anew, and do not let later reads or the commit depend on the answer."""
    transaction: int = 0
    """Read it for the `Transact` with this number, apart from the handler's other reads."""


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
    """See `Versions.cache_version`."""

    key: str


class CacheInvalidate(Request[tuple[int, CacheTuning]]):
    """See `Versions.cache_invalidate`."""

    key: str


EntryKind: TypeAlias = Literal[
    "step", "failure", "read", "value", "wait", "wake", "commit", "revision", "output", "retraction", "event"
]


class JournalEntry(msgspec.Struct, frozen=True, array_like=True):
    """One row of a task's journal. Output and retraction entries share one numbering, which starts at 1.

    An event is stored in a thread instead, together with the entry before it. Its key and value are a ThreadChange's.
    """

    kind: EntryKind
    key: str = ""
    """Identifies the entry in a replay. It is opaque to the runtime."""
    name: str = ""
    """The step's name."""
    value: str = ""
    """JSON: a step's result, a failure's "type" and "message", an emitted value, or the retracted output indexes."""
    started_unix_ms: int = 0
    finished_unix_ms: int = 0


class ReadJournal(Request[tuple[list[JournalEntry], str]]):
    """Return a page of the entries of earlier attempts, and the next cursor. The first and the last cursor are "".

    The step log comes in order, and then output and retractions in order.
    """

    cursor: str


class Checkpoint(NamedTuple):
    """A version of a resident's files, and the lease under which it may be stored."""

    key: str
    root: str
    """Empty while there are no files."""
    task_id: str
    attempt: int


class Append(Request[int | None]):
    """Append entries atomically, in call order. Wait until they are durable, unless all are output or retractions.

    Return what `StartStep` would return at that moment, or None if the next step has to ask.
    """

    entries: list[JournalEntry]
    is_lazy: bool = False
    """Return None at once, without suspending the caller, and raise nothing."""
    is_progress: bool = False
    """Whether an entry is a finished step, from which `timeout_s` and `attempts_max` count again."""
    logs: dict[str, list[str]] = msgspec.field(default_factory=dict)
    """What to append to the user's logs in the same write."""
    values: dict[str, str | None] = msgspec.field(default_factory=dict)
    """What to put or delete in it, as in `Changes.writes`."""
    checkpoint: Checkpoint | None = None


class StartStep(Request[int]):
    """Return `Now` if a step's function may run, or 0 if the worker is stopping. Raises TaskCancelled."""

    frees_space: bool = False
    """As in `Changes`. Without it, a task that cannot commit because its user is full ends here."""


class Linger(Request[None]):
    """Return when a blocked replay should give up. Until then it holds no slot, and makes way for any other task."""


class Now(Request[int]):
    """Return the cluster's time, in Unix milliseconds."""


class Commit(Request[None]):
    """Append entries. Commit changes atomically with the last one, and forget what has been read."""

    changes: Changes
    entries: list[JournalEntry]
    is_early: bool = False
    """Whether it only precedes an action, so that the limits of a turn do not start anew."""


class Transact(Request[bool]):
    """Store changes with an entry, if all that was read for this number is unchanged. Return whether it was."""

    number: int
    changes: Changes
    entry: JournalEntry
    refusal: JournalEntry
    """What to store otherwise."""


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


@dataclass(frozen=True)
class Wakeup:
    """Why a `Wait` has returned."""

    now_unix_ms: int
    signals: list[Signal]
    """The oldest pending signal of each awaited name that the wait admits."""
    must_suspend: bool = False
    """The handler should raise Suspended. The task then runs again when the wait's condition holds."""


class Wait(Request[Wakeup]):
    """Wait for a time, a signal or the advice to suspend. It replaces the previous wait, and may be cancelled."""

    activity: Activity
    until_unix_ms: int
    """0 for none."""
    signals: list[str]
    children: list[str]
    """The tasks whose results are awaited through `Result`."""
    since_unix_ms: int = 0
    """When the latest wait for a time or a signal began."""
    senders: list[str] = msgspec.field(default_factory=list)
    """See WakeCondition in task.proto."""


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
    """Empty if the call is throttled. The other fields then say why."""
    delay_s: float = 0
    reason: str = ""
    budget_renews_unix_ms: int = 0
    """See `Throttled`."""


class ReserveTokens(Request[tuple[str, float, str, int]]):
    """Return the fields of a `ReserveOutcome`."""

    tokens: float
    cost_usd: float | None
    """What to hold while the call runs."""
    usage: Usage
    """What must fit the limits, and what to charge if nothing more is heard of the call."""
    model: str
    record: ModelCall | None
    """What to put in the journal then."""
    frees_space: bool = False
    """As in `StartStep`."""
    is_sent: bool = False
    """The call has been made already, so no limit refuses it."""
    is_model_call: bool = True
    """If not, as for an SMS, only the limits in money apply."""
    usage_max: Usage | None = None
    """The most that the call can use, which its user's budgets hold."""


class ReportUsage(Request[None]):
    """Replace the `usage` of an open reservation."""

    reservation_id: str
    usage: Usage


class SettleTokens(Request[None]):
    """Close a reservation and charge what was used, even in a stopped attempt. Without an id, only record."""

    reservation_id: str
    usage: Usage
    record: ModelCall | None
    is_still_read: bool = False
    """The call was stopped, and `usage` is provisional. Before it replies, the executor sends `ReadStoppedCall`."""


class AwaitProvider(Request[bool]):
    """Wait before a model call is sent again. Return False if it may not wait, or the worker is stopping.

    The task shows as waiting until `EndProviderWait`.
    """

    call: int
    """Tells apart the attempt's calls that wait."""
    error: str
    delay_s: float
    failed_s: float
    """How long the failed try took. Like the delay, it does not count towards the task's timeout."""


class EndProviderWait(Request[None]):
    """Say that a call of `AwaitProvider` has had its last try."""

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
    """Wait for a task. Return its result, which may be a reference, and its user."""

    task_id: str


class TakePending(Request[list[tuple[str, str]]]):
    """Reserve queued messages, and return the id and arguments of each. See TakeRequest in dispatch.proto."""

    recorded_ids: list[str]
    room: int
    known_ids: list[str]


class StopForMessage(Request[None]):
    """End the attempt as interrupted. The task starts again at once, or `steps_aside` to the end of its line."""

    message_id: str
    steps_aside: bool


class OpenBlob(Request[tuple[str, bool]]):
    """See `BlobStore.open` and `TaskBlobs`. In all blob requests, a `user` of None is the task's own."""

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
    """Kill the sandbox's programs, even in a stopped attempt. Return why they were killed earlier, or ""."""


class UseNetwork(Request[None]):
    """Count traffic of a proxy, and wait until the user is within the rate."""

    size_bytes: int


EVICT, LEAVE = "evict", "leave"
"""The signals that ask a resident's task to sleep: another needs its memory, or it cannot stay on its instance."""


ResidentState: TypeAlias = Literal["idle", "busy", "stopping"]


class ReportResident(Request[int]):
    """Set the state of the attempt's resident, and return `Now`. See ResidentReport in resident.proto."""

    state: ResidentState


class ConfirmLease(Request[float]):
    """Wait until no other copy of the attempt's resident can reach the network. Return for how many seconds."""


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

    def call(self, request: Request[R]) -> Awaitable[R]:
        """Perform a `RuntimeRequest` and return its result."""
