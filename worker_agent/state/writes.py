"""Evaluate a user's write and turn it into unconditional effects for replication. Pure.

The primary evaluates a write against the applied rows and the pending writes (the Overlay), which are submitted but not
yet applied.

1. A write whose request ID is already applied or pending is a duplicate, and gets the original's response.
2. Conditions use applied rows only. If a pending write touches a conditional key, evaluation waits for it, because its
   version is not known yet and it may still fail.
3. Limits are first checked against an upper bound: the applied size plus all pending puts. Only a write that might
   exceed a limit waits for the user's pending writes, and is then checked exactly.

An accepted write therefore never depends on a pending one, provided it enters the log in the same event loop step. A
rejection reveals applied rows, so the caller must treat it as a read and check its leases (core.py).

A write that shrinks a user is allowed even above a limit, so that users can clean up after a limit is lowered. Task
journals do not count towards the limits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import replication_pb2, state_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import KEY_BYTES_MAX, check_key
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, RefusalReason, Refused, VersionConflict
from coordinator.common.model.keys import CACHE_PREFIX, JOURNAL_PREFIX, SYSTEM_PREFIX
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, parse_reference
from worker_agent.state.references import with_holders
from worker_agent.storage.interface import Reader, StateItem, UserSize

MUTATIONS_MAX = 1_000
WRITE_BYTES_MAX = 8 << 20
"""Limit on the keys and values of one write, which shares a replication message of at most 16 MiB."""
DELETE_USER_KEYS_MAX = WRITE_BYTES_MAX // KEY_BYTES_MAX
"""Deleting a user is one log record that names every key. This many (16,384) always fit."""
KEYS_READ_MAX = 1_000
SCAN_ITEMS_DEFAULT = 100
SCAN_ITEMS_MAX = 1_000
READ_BYTES_MAX = 8 << 20
"""Limit on the values in one response. A scan ends its page there; a read is rejected."""
REQUEST_ID_BYTES_MAX = 128
LOAD_BATCH_ITEMS = 8
"""Values loaded without first checking their size: 8 values of 4 MiB are 32 MiB."""


@dataclass(frozen=True, slots=True, eq=False)
class PendingWrite:
    """A write that is submitted but not yet applied. Compared by identity."""

    user: str
    request_id: str
    keys: frozenset[str]
    keys_put: int
    bytes_put: int
    """Total size of the keys and values that it puts."""


class Overlay:
    """A worker's pending writes, by user."""

    def __init__(self) -> None:
        self._by_user: dict[str, dict[PendingWrite, None]] = {}

    def of(self, user: str) -> Sequence[PendingWrite]:
        """Return the user's pending writes in log order."""
        return tuple(self._by_user.get(user, ()))

    def add(self, write: PendingWrite) -> None:
        """Track a submitted write."""
        self._by_user.setdefault(write.user, {})[write] = None

    def drop(self, write: PendingWrite) -> None:
        """Forget a write that was applied, or that this primary will never apply."""
        writes = self._by_user.get(write.user, {})
        writes.pop(write, None)
        if not writes:
            self._by_user.pop(write.user, None)


@dataclass(frozen=True, slots=True)
class Accept:
    """Submit `payload` now and add `write` to the overlay."""

    payload: bytes
    write: PendingWrite


@dataclass(frozen=True, slots=True)
class AlreadyApplied:
    """The request was already applied with this version."""

    version: int


@dataclass(frozen=True, slots=True)
class AlreadyPending:
    """The request duplicates a pending write and shares its outcome."""

    write: PendingWrite


@dataclass(frozen=True, slots=True)
class WaitFor:
    """Evaluate again after these writes complete. Later writes of the user must not overtake this one."""

    writes: tuple[PendingWrite, ...]


@dataclass(frozen=True, slots=True)
class Refuse:
    """The write is rejected, based on the applied rows."""

    error: CoordinatorError


Verdict = Accept | AlreadyApplied | AlreadyPending | WaitFor | Refuse


def evaluate(request: state_pb2.WriteRequest, reader: Reader, overlay: Overlay, settings: StateSettings) -> Verdict:
    """Decide what to do with a write that has passed `check_write`."""
    user, pending = request.user, overlay.of(request.user)
    if request.request_id:
        version = reader.request(user, request.request_id)
        if version is not None:
            return AlreadyApplied(version)
        for write in pending:
            if write.request_id == request.request_id:
                return AlreadyPending(write)
    if request.delete_user:
        # Pending writes may add keys that the applied rows do not show yet.
        return WaitFor(tuple(pending)) if pending else _delete_user(request, reader)
    conditional = [mutation for mutation in request.mutations if mutation.HasField("expected_version")]
    if conditional:
        touching = tuple(write for write in pending if any(mutation.key in write.keys for mutation in conditional))
        if touching:
            return WaitFor(touching)
        if conflict := _conflict(user, conditional, reader):
            return Refuse(conflict)
    if isinstance(held := with_holders(request, reader), Refused):
        return Refuse(held)
    request = held
    write = _pending_write(request)
    size = reader.size(user)
    keys_bound = size.keys + write.keys_put + sum(other.keys_put for other in pending)
    bytes_bound = size.bytes + write.bytes_put + sum(other.bytes_put for other in pending)
    may_exceed = keys_bound > settings.user_keys_max or bytes_bound > settings.user_bytes_max
    if may_exceed and write.keys_put and not user.startswith(CACHE_PREFIX):  # Cache versions have a bound of their own.
        if counted := tuple(other for other in pending if min(other.keys, default="") < JOURNAL_PREFIX):
            return WaitFor(counted)
        if excess := _limit_error(request, reader, settings):
            return Refuse(excess)
    return Accept(_effects(request).SerializeToString(), write)


def _delete_user(request: state_pb2.WriteRequest, reader: Reader) -> Accept | Refuse:
    # Journals stay, because they are what keeps a finished task from running again.
    keys = [key for key in reader.keys(request.user, DELETE_USER_KEYS_MAX + 1) if key < JOURNAL_PREFIX]
    if len(keys) > DELETE_USER_KEYS_MAX:
        message = f"cannot delete a user with more than {DELETE_USER_KEYS_MAX} keys atomically; delete some keys first"
        return Refuse(Refused(RefusalReason.PRECONDITION, message))
    effects = [replication_pb2.Effect(key=key) for key in keys]
    record = replication_pb2.Effects(user=request.user, effects=effects, request_id=request.request_id)
    write = PendingWrite(request.user, request.request_id, frozenset(keys), keys_put=0, bytes_put=0)
    return Accept(record.SerializeToString(), write)


def _conflict(user: str, conditional: Sequence[state_pb2.Mutation], reader: Reader) -> VersionConflict | None:
    found = {item.key: item.version for item in _items(user, [mutation.key for mutation in conditional], reader)}
    for mutation in conditional:
        version, expected = found.get(mutation.key, 0), mutation.expected_version
        if version != expected:
            actual = f"has version {version}" if version else "does not exist"
            wanted = f"version {expected}" if expected else "a key that does not exist"
            message = f"key {mutation.key!r} {actual}, but the write expected {wanted}; read it again"
            return VersionConflict(message, mutation.key, version)
    return None


def _items(user: str, keys: Sequence[str], reader: Reader) -> Iterator[StateItem]:
    """Yield items in small batches to bound memory. Raises InvalidRequest above READ_BYTES_MAX in total."""
    total = 0
    for start in range(0, len(keys), LOAD_BATCH_ITEMS):
        for item in reader.get(user, keys[start : start + LOAD_BATCH_ITEMS]):
            total += len(item.value)
            _check_response_size(total)
            yield item


def _limit_error(request: state_pb2.WriteRequest, reader: Reader, settings: StateSettings) -> Refused | None:
    """Return an error if the write would exceed a per-user limit, counting applied rows only."""
    before = state_size(reader, request.user)
    mutations = [mutation for mutation in request.mutations if mutation.key < JOURNAL_PREFIX]
    keys_after, bytes_after = before.keys, before.bytes
    for item in _items(request.user, [mutation.key for mutation in mutations], reader):
        keys_after -= 1
        bytes_after -= item_bytes(item.key, item.value)
    for mutation in mutations:
        if mutation.HasField("put"):
            keys_after += 1
            bytes_after += item_bytes(mutation.key, mutation.put)
    if keys_after > max(settings.user_keys_max, before.keys):
        return Refused(
            RefusalReason.PRECONDITION,
            f"the user would have {keys_after} keys, above the limit of {settings.user_keys_max}; delete some first",
        )
    if bytes_after > max(settings.user_bytes_max, before.bytes):
        return Refused(
            RefusalReason.PRECONDITION,
            f"the user would have {bytes_after} bytes, above the limit of {settings.user_bytes_max}; delete some first",
        )
    return None


def state_size(reader: Reader, user: str) -> UserSize:
    """Return a user's size without task journals."""
    return reader.size_before(user, JOURNAL_PREFIX) if reader.keys(user, 1, JOURNAL_PREFIX) else reader.size(user)


def item_bytes(key: str, value: bytes) -> int:
    """Return the bytes that an item counts towards its user's limit."""
    return len(key.encode("utf-8")) + len(value)


def _pending_write(request: state_pb2.WriteRequest) -> PendingWrite:
    puts = [mutation for mutation in request.mutations if mutation.HasField("put") and mutation.key < JOURNAL_PREFIX]
    return PendingWrite(
        user=request.user,
        request_id=request.request_id,
        keys=frozenset(mutation.key for mutation in request.mutations),
        keys_put=len(puts),
        bytes_put=sum(item_bytes(mutation.key, mutation.put) for mutation in puts),
    )


def _effects(request: state_pb2.WriteRequest) -> replication_pb2.Effects:
    return replication_pb2.Effects(
        user=request.user,
        effects=[
            replication_pb2.Effect(key=mutation.key, value=mutation.put if mutation.HasField("put") else None)
            for mutation in request.mutations
        ],
        request_id=request.request_id,
    )


# Request validation


def check_user(user: str, include_hidden: bool = False) -> None:
    """Raise InvalidRequest if the user name is invalid."""
    _check_name("user", user, include_hidden and user.startswith((CACHE_PREFIX, JOURNAL_PREFIX)))


def check_write(request: state_pb2.WriteRequest, settings: StateSettings) -> None:
    """Raise InvalidRequest if the write is malformed or too large."""
    check_user(request.user, request.include_hidden)
    count = len(request.mutations)
    if request.delete_user and count:
        raise InvalidRequest("delete_user cannot be combined with mutations; send two writes")
    if not request.delete_user and not 1 <= count <= MUTATIONS_MAX:
        raise InvalidRequest(f"a write must have 1 to {MUTATIONS_MAX} mutations, got {count}")
    total = 0
    seen: set[str] = set()
    for mutation in request.mutations:
        _check_name("key", mutation.key, request.include_hidden)
        if mutation.key in seen:
            raise InvalidRequest(f"key {mutation.key!r} appears twice in one write; write each key once")
        seen.add(mutation.key)
        if mutation.WhichOneof("operation") is None or not (mutation.HasField("put") or mutation.delete):
            raise InvalidRequest(f"the mutation of key {mutation.key!r} sets neither put nor delete; set one")
        if mutation.key < JOURNAL_PREFIX:
            _check_value(mutation, settings)
        total += item_bytes(mutation.key, mutation.put)
    if total > WRITE_BYTES_MAX:
        raise InvalidRequest(
            f"a write must have at most {WRITE_BYTES_MAX} bytes, got {total}; split it into several writes"
        )
    if (size := len(request.request_id.encode("utf-8"))) > REQUEST_ID_BYTES_MAX:
        raise InvalidRequest(f"a request id must have at most {REQUEST_ID_BYTES_MAX} bytes, got {size}")


def _check_value(mutation: state_pb2.Mutation, settings: StateSettings) -> None:
    size_bytes, bytes_max = len(value := mutation.put), min(settings.value_bytes_max, ROW_INLINE_BYTES_MAX)
    if reference := parse_reference(value):  # Named blobs, whose keys are hidden, may have any size.
        size_bytes, bytes_max = reference.size_bytes * (mutation.key < SYSTEM_PREFIX), settings.value_bytes_max
    if size_bytes > bytes_max:
        raise InvalidRequest(
            f"the value of key {mutation.key!r} has {size_bytes} bytes, above the limit of {bytes_max}; "
            "store it as a blob"
        )


def check_read(request: state_pb2.ReadRequest) -> None:
    """Raise InvalidRequest if the read is malformed or too large."""
    check_user(request.user, request.include_hidden)
    if not 1 <= len(request.keys) <= KEYS_READ_MAX:
        raise InvalidRequest(f"a read must have 1 to {KEYS_READ_MAX} keys, got {len(request.keys)}")
    for key in request.keys:
        _check_name("key", key, request.include_hidden)


def check_scan(request: state_pb2.ScanRequest) -> None:
    """Raise InvalidRequest if the scan is malformed or too large."""
    check_user(request.user, request.include_hidden)
    if request.limit > SCAN_ITEMS_MAX:
        raise InvalidRequest(f"a page must have at most {SCAN_ITEMS_MAX} items, got {request.limit}")
    for what, name in (("from_key", request.from_key), ("prefix", request.prefix)):
        if name:
            _check_name(what, name, request.include_hidden)


def _check_name(what: str, name: str, allow_reserved: bool = False) -> None:
    if name.startswith(SYSTEM_PREFIX) and not allow_reserved:
        raise InvalidRequest(f"{what} {name[:40]!r} starts with a reserved prefix; use another name")
    if not name or len(name) * 4 > KEY_BYTES_MAX:  # Shorter names fit even at 4 bytes per character.
        try:
            check_key(name)
        except InvalidRequest:
            size = len(name.encode("utf-8", "surrogatepass"))
            raise InvalidRequest(f"a {what} must have 1 to {KEY_BYTES_MAX} bytes of UTF-8, got {size}") from None


# Reading


def read(request: state_pb2.ReadRequest, reader: Reader) -> state_pb2.ReadResponse:
    """Read the existing keys from one snapshot. Raises InvalidRequest if the response would be too large."""
    keys = list(request.keys)
    with reader.transaction():
        if len(keys) > LOAD_BATCH_ITEMS and reader.size(request.user).bytes > READ_BYTES_MAX:
            for _ in _items(request.user, keys, reader):
                pass
        items = reader.get(request.user, keys)
    _check_response_size(sum(len(item.value) for item in items))
    return state_pb2.ReadResponse(items=map(_item, items))


def _check_response_size(total: int) -> None:
    if total > READ_BYTES_MAX:
        raise InvalidRequest(
            f"the values of these keys exceed the read limit of {READ_BYTES_MAX} bytes; request fewer keys"
        )


def scan(request: state_pb2.ScanRequest, reader: Reader) -> state_pb2.ScanResponse:
    """Read a page from one snapshot. Large values shorten the page."""
    with reader.transaction():
        return _scan(request, reader)


def _scan(request: state_pb2.ScanRequest, reader: Reader) -> state_pb2.ScanResponse:
    limit = request.limit or SCAN_ITEMS_DEFAULT
    start = max(request.from_key, request.prefix, key=lambda name: name.encode("utf-8"))
    is_small = reader.size(request.user).bytes <= READ_BYTES_MAX
    found: list[StateItem] = []
    total = 0
    while len(found) <= limit:
        wanted = limit + 1 - len(found)
        step = wanted if is_small else min(wanted, LOAD_BATCH_ITEMS)
        items = reader.scan(request.user, start, request.prefix, step)
        for item in items:
            if item.key.startswith(SYSTEM_PREFIX) and not request.include_hidden:  # Hidden keys sort last.
                return state_pb2.ScanResponse(items=map(_item, found))
            total += len(item.value)
            if len(found) == limit or (found and total > READ_BYTES_MAX):
                return state_pb2.ScanResponse(items=map(_item, found), next_key=item.key)
            found.append(item)
        if len(items) < step:
            break
        start = _after(items[-1].key)
    return state_pb2.ScanResponse(items=map(_item, found))


def _after(key: str) -> str:
    """Return the smallest string that sorts after `key` in byte order."""
    return key + "\0"


def describe(request: state_pb2.DescribeUserRequest, reader: Reader) -> state_pb2.DescribeUserResponse:
    """Return the user's size. The caller fills in the limits and the shard."""
    size = state_size(reader, request.user)
    return state_pb2.DescribeUserResponse(keys=size.keys, bytes=size.bytes)


def _item(item: StateItem) -> state_pb2.Item:
    return state_pb2.Item(key=item.key, value=item.value, version=item.version)
