"""Immutable request and result types for user state, and their protobuf conversions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import wraps

from coordinator.api.v1 import cluster_pb2, state_pb2
from coordinator.common.model.errors import CoordinatorError, IndefiniteError, InvalidRequest
from coordinator.common.model.logs import LOG_MARKER, check_trim, holds_log
from coordinator.common.rpc.errors import error_of_detail, refusal_of

# Requests


@dataclass(frozen=True, slots=True)
class Put:
    """Store a value."""

    key: str
    value: bytes
    expected_version: int | None = None
    """The version the key must have. 0 means that it must not exist; None disables the check."""


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a value or a whole log. A missing key is not an error."""

    key: str
    expected_version: int | None = None
    """The version the key must have. 0 means that it must not exist; None disables the check."""


@dataclass(frozen=True, slots=True)
class Append:
    """Add entries to the end of a log, which is created if necessary."""

    key: str
    values: Sequence[bytes]


@dataclass(frozen=True, slots=True)
class Trim:
    """Remove the oldest entries of a log: all but the last `keep`, or those before the position `before`."""

    key: str
    keep: int | None = None
    before: int | None = None


Mutation = Put | Delete | Append | Trim


@dataclass(frozen=True, slots=True)
class Write:
    """An atomic set of mutations for one user."""

    user: str
    mutations: Sequence[Mutation]
    request_id: str = ""
    """Deduplicates retries. Generated if empty."""


@dataclass(frozen=True, slots=True)
class Read:
    """An atomic read of several keys of one user."""

    user: str
    keys: Sequence[str]
    stale: bool = False


@dataclass(frozen=True, slots=True)
class Scan:
    """A page of one user's keys."""

    user: str
    from_key: str = ""
    prefix: str = ""
    limit: int = 0
    """The page size, up to 1,000 (0 means 100). A page also ends once its values exceed 8 MiB."""
    stale: bool = False


# Results


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value and version."""

    key: str
    value: bytes
    version: int

    @property
    def is_log(self) -> bool:
        """Whether the key holds a log. Always False, because a scan returns logs as `LogKey`."""
        return False


@dataclass(frozen=True, slots=True)
class LogKey:
    """A log that a scan has found. `version` is that of its creation."""

    key: str
    version: int

    @property
    def is_log(self) -> bool:
        """Whether the key holds a log. Always True, because a scan returns plain values as `Entry`."""
        return True

    @property
    def value(self) -> bytes:
        """Raise InvalidRequest, like a `get` of the key."""
        raise holds_log(self.key)


@dataclass(frozen=True, slots=True)
class Written:
    """The result of a committed write."""

    version: int
    """The new version of every key written."""
    is_repeated: bool
    """Whether the request was a duplicate of one already applied."""


@dataclass(frozen=True, slots=True)
class Entries:
    """The entries found by a read, in request order."""

    entries: tuple[Entry, ...]
    age_s: float
    """For a stale read, the time since the replica was last known to be up to date. Otherwise 0."""


@dataclass(frozen=True, slots=True)
class Page:
    """One page of a scan, in key order."""

    entries: tuple[Entry | LogKey, ...]
    next_key: str
    """`from_key` of the next page; empty when this is the last one."""
    age_s: float
    """For a stale scan, the time since the replica was last known to be up to date. Otherwise 0."""


@dataclass(frozen=True, slots=True)
class UserDescription:
    """A user's storage usage and limits."""

    keys: int
    bytes: int
    keys_max: int
    bytes_max: int
    shard_id: int
    key_hash: int


Request = Write | Read | Scan
Result = Written | Entries | Page
Response = state_pb2.WriteResponse | state_pb2.ReadResponse | state_pb2.ScanResponse
Message = state_pb2.WriteRequest | state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.DescribeUserRequest


def validated[**P, Encoded](make: Callable[P, Encoded]) -> Callable[P, Encoded]:
    """Make an encoder raise InvalidRequest for unencodable values, such as lone surrogates or oversized integers."""

    @wraps(make)
    def wrapper(*arguments: P.args, **named: P.kwargs) -> Encoded:
        try:
            return make(*arguments, **named)
        except ValueError as error:
            raise refusal_of(error) or error from None

    return wrapper


@validated
def write_message(write: Write, request_id: str) -> state_pb2.WriteRequest:
    """Encode a write."""
    return state_pb2.WriteRequest(
        user=write.user, mutations=[_mutation(one) for one in write.mutations], request_id=request_id
    )


def _mutation(mutation: Mutation) -> state_pb2.Mutation:
    match mutation:
        case Put(key, value, expected):
            return state_pb2.Mutation(key=key, put=value, expected_version=expected)
        case Delete(key, expected):
            return state_pb2.Mutation(key=key, delete=True, expected_version=expected)
        case Append(key, values):
            if not all(isinstance(value, bytes) for value in values):
                raise InvalidRequest(f"the entries of log {key!r} must be bytes; encode them, as JSON for handlers")
            return state_pb2.Mutation(key=key, log=state_pb2.LogChange(values=values))
        case Trim(key, keep, before):
            keep, before = check_trim(keep, before)
            return state_pb2.Mutation(key=key, log=state_pb2.LogChange(keep=keep, trim_before=before))


@validated
def operation_of(request: Request, request_id: str) -> state_pb2.Operation:
    """Encode one operation of a batch. Raise InvalidRequest for an unsupported type."""
    match request:
        case Write():
            return state_pb2.Operation(write=write_message(request, request_id))
        case Read():
            return state_pb2.Operation(read=read_message(request.user, request.keys, stale=request.stale))
        case Scan():
            return state_pb2.Operation(scan=scan_message(request))
        case _:
            raise InvalidRequest(f"{request!r} is not an operation; use Write, Read or Scan")


@validated
def read_message(
    user: str, keys: Iterable[str], *, stale: bool, log: state_pb2.LogRange | None = None
) -> state_pb2.ReadRequest:
    """Encode a read."""
    return state_pb2.ReadRequest(user=user, keys=keys, stale=stale, log=log)


@validated
def describe_message(user: str) -> state_pb2.DescribeUserRequest:
    """Encode a request for a user's storage usage."""
    return state_pb2.DescribeUserRequest(user=user)


@validated
def scan_message(scan: Scan) -> state_pb2.ScanRequest:
    """Encode a scan."""
    return state_pb2.ScanRequest(
        user=scan.user, from_key=scan.from_key, prefix=scan.prefix, limit=scan.limit, stale=scan.stale
    )


@validated
def keys_message(user: str, prefix: str, limit: int, *, from_key: str = "") -> state_pb2.ScanRequest:
    """Encode a scan that leaves out the values."""
    return state_pb2.ScanRequest(user=user, from_key=from_key, prefix=prefix, limit=limit, keys_only=True)


def written_of(response: state_pb2.WriteResponse) -> Written:
    """Decode a write response."""
    return Written(response.version, response.is_repeated)


def entries_of(response: state_pb2.ReadResponse) -> Entries:
    """Decode a read response."""
    return Entries(tuple(map(_entry, response.items)), response.age_s)


def page_of(response: state_pb2.ScanResponse) -> Page:
    """Decode a scan response."""
    found = (LogKey(each.key, each.version) if each.value == LOG_MARKER else _entry(each) for each in response.items)
    return Page(tuple(found), response.next_key, response.age_s)


def _entry(item: state_pb2.Item) -> Entry:
    return Entry(item.key, item.value, item.version)


def description_of(response: state_pb2.DescribeUserResponse) -> UserDescription:
    """Decode a DescribeUser response."""
    return UserDescription(
        response.keys,
        response.bytes,
        response.keys_max,
        response.bytes_max,
        response.shard_id,
        response.key_hash,
    )


def response_of(outcome: state_pb2.OperationOutcome) -> Response | CoordinatorError:
    """Extract the response or error from an operation's outcome."""
    match outcome.WhichOneof("outcome"):
        case "write":
            return outcome.write
        case "read":
            return outcome.read
        case "scan":
            return outcome.scan
        case "error":
            return error_of_detail(cluster_pb2.ErrorDetail.FromString(outcome.error))
        case _:
            return IndefiniteError("the worker returned an unknown outcome type; upgrade the client")


def answered_by(outcome: state_pb2.OperationOutcome) -> str:
    """Return the address that the operation was forwarded to, or ""."""
    return outcome.write.answered_by or outcome.read.answered_by or outcome.scan.answered_by


def result_of(outcome: state_pb2.OperationOutcome) -> Result | CoordinatorError:
    """Decode an operation's outcome to a result or an error."""
    match response_of(outcome):
        case state_pb2.WriteResponse() as response:
            return written_of(response)
        case state_pb2.ReadResponse() as response:
            return entries_of(response)
        case state_pb2.ScanResponse() as response:
            return page_of(response)
        case error:
            return error
