"""The requests that `ctx` makes of whatever runs its attempt: the executor, or `AppTester`. Values are JSON text.

To add a request, define its class here and add it to `RuntimeRequest`. mypy then reports each `match` that lacks it.
Class names and field order are also the wire format; see worker_agent/tasks/executor/channel.py.
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Generic, Literal, NamedTuple, NewType, Protocol, TypeAlias, TypeVar, cast

from coordinator.features.tasks.model import Priority
from worker_agent.sdk.cache.tuning import CacheTuning

R = TypeVar("R")

Response = NewType("Response", object)
"""A result that mypy has checked against its request. Only `Request.respond` creates one."""


class Request(Generic[R]):
    """A call whose result has type R. Subclasses are frozen dataclasses of values that have a JSON form."""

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


@dataclass
class Changes:
    """What a handler has changed and not yet committed. All of it commits in one atomic write."""

    writes: dict[str, str | None] = field(default_factory=dict)
    """State values as JSON; None deletes the key."""
    size_bytes: int = 0
    """The total, which must fit one write."""


@dataclass(frozen=True)
class ReadState(Request[str | None]):
    """Return the committed value of one of the user's keys, which may be a reference (values.py)."""

    key: str


@dataclass(frozen=True)
class CacheVersion(Request[tuple[int | None, CacheTuning]]):
    """See `Versions.cache_version`."""

    key: str


@dataclass(frozen=True)
class CacheInvalidate(Request[tuple[int, CacheTuning]]):
    """See `Versions.cache_invalidate`."""

    key: str


@dataclass(frozen=True)
class JournalEntry:
    """One row of a task's journal. Output and retraction entries share one numbering, which starts at 1."""

    kind: Literal["step", "failure", "read", "output", "retraction"]
    key: str = ""
    """Identifies the entry in a replay. It is opaque to the runtime."""
    name: str = ""
    """The step's name."""
    value: str = ""
    """JSON: a step's result, a failure's "type" and "message", an emitted value, or the retracted output indexes."""
    started_unix_ms: int = 0
    finished_unix_ms: int = 0


@dataclass(frozen=True)
class ReadJournal(Request[tuple[list[JournalEntry], str]]):
    """Return a page of the entries of earlier attempts, and the next cursor. The first and the last cursor are "".

    Steps, failures and reads come in order, and then output and retractions in order.
    """

    cursor: str


@dataclass(frozen=True)
class Append(Request[None]):
    """Append entries atomically, in call order. Wait until they are durable, unless all are output or retractions."""

    entries: list[JournalEntry]


@dataclass(frozen=True)
class StartStep(Request[None]):
    """Ask whether a step's function may run. Raises TaskCancelled if the attempt has lost its lease or its fence."""


@dataclass(frozen=True)
class ReserveTokens(Request[tuple[str, float, str]]):
    """Return a reservation id. If throttled, return an empty id, the seconds to wait and the reason."""

    tokens: float


@dataclass(frozen=True)
class SettleTokens(Request[None]):
    """Close a reservation and charge the actual amount."""

    reservation_id: str
    tokens: float


@dataclass(frozen=True)
class Submit(Request[str]):
    """Submit a child task and return its id."""

    submission: Submission


@dataclass(frozen=True)
class Result(Request[tuple[str, str]]):
    """Wait for a task. Return its result, which may be a reference, and its user."""

    task_id: str


@dataclass(frozen=True)
class OpenBlob(Request[tuple[str, bool]]):
    """See `BlobStore.open` and `TaskBlobs`. In all blob requests, a `user` of None is the task's own."""

    user: str | None
    digest: str
    is_temporary: bool


@dataclass(frozen=True)
class WriteBlobPart(Request[None]):
    """Store a compressed part, given as base64."""

    user: str | None
    blob_id: str
    index: int
    data: str


@dataclass(frozen=True)
class FinishBlob(Request[None]):
    """Complete an upload."""

    user: str | None
    blob_id: str
    size_bytes: int


@dataclass(frozen=True)
class ReadBlobPart(Request[str]):
    """Return a compressed part as base64."""

    user: str | None
    blob_id: str
    index: int


@dataclass(frozen=True)
class ListBlobs(Request[tuple[dict[str, int], str]]):
    """Return a page of committed names with their sizes, and the first name of the next page or ""."""

    user: str | None
    prefix: str
    from_name: str


BlobRequest: TypeAlias = OpenBlob | WriteBlobPart | FinishBlob | ReadBlobPart | ListBlobs

RuntimeRequest: TypeAlias = (
    ReadState
    | BlobRequest
    | CacheVersion
    | CacheInvalidate
    | ReadJournal
    | Append
    | StartStep
    | ReserveTokens
    | SettleTokens
    | Submit
    | Result
)


class Runtime(Protocol):
    """Performs the effects of one attempt."""

    def call(self, request: Request[R]) -> Awaitable[R]:
        """Perform a `RuntimeRequest` and return its result."""
