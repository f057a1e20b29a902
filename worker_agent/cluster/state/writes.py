"""Check a write's expected versions (optimistic concurrency), and turn it into unconditional effects. No I/O.

The primary evaluates a write against the applied rows and the pending writes (the Overlay), which are submitted but not
yet applied.

1. A write whose request ID is already applied or pending is a duplicate, and gets the original's response. It is
   refused if their fingerprints (content hashes) differ. A write without a fingerprint matches any.
2. Conditions use applied rows only. If a pending write touches a conditional key, evaluation waits for it, because its
   version is not known yet and it may still fail.
3. Limits are first checked against an upper bound: the applied size plus all pending puts. Only a write that might
   exceed a limit waits for the user's pending writes, and is then checked exactly.

An accepted write therefore never depends on a pending one, provided it enters the log in the same event loop step. A
rejection reveals applied rows, so the caller must treat it as a read and check its leases (core.py).

A write that shrinks a user is allowed even above a limit, so that users can clean up after a limit is lowered. Task
journals do not count towards the limits.

A write that changes a log depends on the applied rows, like a conditional one, and waits in the same way (logs.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace

from xxhash import xxh3_128_hexdigest

from coordinator.api.v1 import replication_pb2, state_pb2
from coordinator.api.v1.state_log_pb2 import LogTotals
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import KEY_BYTES_MAX, check_key, log_rows
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    Refused,
    TooManySchedules,
    VersionConflict,
    reused_request_id,
)
from coordinator.common.model.keys import (
    CACHE_PREFIX,
    GENERATION_KEY,
    JOURNAL_PREFIX,
    SCHEDULE_PREFIX,
    SCHEDULES_MAX,
    SYSTEM_PREFIX,
    check_user_id,
)
from coordinator.common.model.logs import LOG_MARKER, POSITION_MAX, WRITE_ENTRIES_MAX, WRITE_LOGS_MAX, holds_log
from coordinator.common.model.unset_lists import LIST_INLINE_BYTES_MAX, ROW_MARK, split_row
from coordinator.common.rpc.fingerprints import FINGERPRINT_BYTES, write_fingerprint
from coordinator.common.schedule.rate import check_rate, runs_per_minute
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, VALUE_BYTES_MAX, parse_reference
from worker_agent.cluster.state import generation, logs
from worker_agent.cluster.state.limits import (
    FULL_ROOM_BYTES,
    NEAR_SHARE,
    over_limit,
    state_size,
    thread_size,
    used_share,
)
from worker_agent.cluster.state.references import with_holders
from worker_agent.cluster.storage.interface import Reader, StateItem, UserSize

MUTATIONS_MAX = 1_000
HIDDEN_MUTATIONS_MAX = 2_000
"""Maximum number of mutations in a write with `include_hidden`. It fits a task's 900 keys plus its schedules."""
WRITE_BYTES_MAX = 8 << 20
"""Limit on the keys and values of one write, which shares a replication message of at most 16 MiB."""
KEYS_READ_MAX = 1_000
SCAN_ITEMS_DEFAULT = 100
SCAN_ITEMS_MAX = 1_000
READ_BYTES_MAX = 8 << 20
"""Limit on the values in one response. A scan ends its page there; a read is rejected."""
REQUEST_ID_BYTES_MAX = 128
LOAD_BATCH_ITEMS = 8
"""Maximum number of values loaded at once without first checking their size: 8 values of 4 MiB are 32 MiB."""


@dataclass(frozen=True, slots=True, eq=False)
class PendingWrite:
    """A write that is submitted but not yet applied. Compared by identity."""

    user: str
    request_id: str
    keys: frozenset[str]
    keys_put: int
    bytes_put: int
    """Total size of the keys and values that it puts, and of the log entries that it adds."""
    needs_upkeep: bool = False
    """Whether `Upkeep` must examine the user, who may be near a size limit or have trimmed log rows to delete."""
    frees_space: bool = False
    """Whether the write may reduce the user's size, as counted towards the per-user limits."""
    fingerprint: bytes = b""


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
    """The verdict for a valid write: the caller must submit `rows` now, and add `write` to the `Overlay`."""

    rows: dict[str, bytes | None]
    write: PendingWrite

    @property
    def payload(self) -> bytes:
        """The write as a serialized Effects message, for the shard's replication log."""
        return encode_record(self.write.user, self.rows, self.write.request_id, self.write.fingerprint)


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
    is_full: bool = False
    """Whether the user has no room even for a small write."""


Verdict = Accept | AlreadyApplied | AlreadyPending | WaitFor | Refuse


def evaluate(request: state_pb2.WriteRequest, reader: Reader, overlay: Overlay, settings: StateSettings) -> Verdict:
    """Decide what to do with a write that has passed `check_write`."""
    user, pending = request.user, overlay.of(request.user)
    fingerprint = _fingerprint(request)
    if request.request_id:
        version = reader.request(user, stored_id(request.request_id))
        if version is not None:
            if _are_different(fingerprint, reader.fingerprint(user, stored_id(request.request_id), version)):
                return Refuse(reused_request_id(request.request_id))
            return AlreadyApplied(version)
        for write in pending:
            if write.request_id == request.request_id:
                # The first write may still fail, and leave its id unused.
                return WaitFor((write,)) if _are_different(fingerprint, write.fingerprint) else AlreadyPending(write)
    if erasing := tuple(write for write in pending if GENERATION_KEY in write.keys):
        return WaitFor(erasing)
    is_erasure = generation.is_erasure(request)
    if not is_erasure and (error := generation.refusal(request, reader)):
        return Refuse(error)
    if request.sweeps_logs:
        # Pending writes may add keys that the applied rows do not show yet.
        return WaitFor(tuple(pending)) if pending else _sweep(request, reader)
    conditional = [mutation for mutation in request.mutations if mutation.HasField("expected_version")]
    if conditional:
        if touching := _touching(pending, conditional):
            return WaitFor(touching)
        if conflict := _conflict(user, conditional, reader):
            return Refuse(conflict)
    if is_erasure:
        return _erase(request)
    if isinstance(held := with_holders(request, reader), Refused):
        return Refuse(held)
    request = held
    has_late_key = max(each.key for each in request.mutations) >= SCHEDULE_PREFIX
    if has_late_key and (verdict := _check_schedules(request, reader, pending)):
        return verdict
    visible = [mutation for mutation in request.mutations if mutation.key < SYSTEM_PREFIX]
    totals = logs.read_totals(reader, user) if visible else None
    log_writes = [write for write in pending if log_rows.TOTALS in write.keys]
    changes_logs = any(mutation.HasField("log") for mutation in visible)
    if touching := _touching(pending if changes_logs else log_writes, visible):
        return WaitFor(touching)
    if not changes_logs and (totals is None or not logs.has_log(reader, user, [each.key for each in visible])):
        return _admit(request, request.mutations, None, totals, reader, pending, settings, fingerprint=fingerprint)
    if log_writes:
        return WaitFor(tuple(log_writes))
    log_write = logs.LogWrite(reader, user, totals)
    try:
        plain = [each if each.key >= SYSTEM_PREFIX else log_write.apply(each) for each in request.mutations]
    except InvalidRequest as error:
        return Refuse(error)
    log_write.finish()
    remaining = [each for each in plain if each is not None]
    return _admit(request, remaining, log_write, totals, reader, pending, settings, fingerprint=fingerprint)


def _fingerprint(request: state_pb2.WriteRequest) -> bytes:
    """Return a hash of a write's content, which tells a retry from another write that reuses its request ID.

    It is empty if the write has no request ID, or sets `include_hidden` without supplying a fingerprint.
    """
    if not request.request_id:
        return b""
    # Services derive hidden rows from the time and from other rows, so only they know what the caller asked for.
    if request.fingerprint or request.include_hidden:
        return request.fingerprint
    comparable = request
    for index, mutation in enumerate(request.mutations):
        reference = parse_reference(mutation.put)
        if reference:  # A retry may have uploaded the value again, under another id.
            comparable = copy(request) if comparable is request else comparable
            comparable.mutations[index].put = str(reference._replace(id="")).encode()
    return write_fingerprint(comparable)


def _are_different(first: bytes, second: bytes) -> bool:
    """Return whether two fingerprints are both known, and differ."""
    return bool(first and second) and first != second


def _check_schedules(
    request: state_pb2.WriteRequest, reader: Reader, pending: Sequence[PendingWrite]
) -> WaitFor | Refuse | None:
    """Enforce the limits on a user's schedules, which concurrent turns cannot check for themselves."""
    is_put = {each.key: each.HasField("put") for each in request.mutations if each.key.startswith(SCHEDULE_PREFIX)}
    rates = {each.key: runs_per_minute(each.put) for each in request.mutations if each.key in is_put}
    # A put on condition of an existing version does not add to the number of schedules.
    if not any(rates.values()) and not any(
        is_put.get(each.key) and not each.expected_version for each in request.mutations
    ):
        return None
    if others := tuple(write for write in pending if any(key.startswith(SCHEDULE_PREFIX) for key in write.keys)):
        return WaitFor(others)
    stored = reader.keys(request.user, SCHEDULES_MAX + 1, SCHEDULE_PREFIX)
    if (count := sum((dict.fromkeys(stored, True) | is_put).values())) > SCHEDULES_MAX:
        message = f"the user would have {count} schedules, above the limit of {SCHEDULES_MAX}; remove one first"
        return Refuse(TooManySchedules(message))

    def stored_rates(keys: Sequence[str]) -> dict[str, float]:
        return {item.key: runs_per_minute(item.value) for item in reader.get(request.user, keys) if item.version}

    # Most writes repeat a schedule or add a slow one, and need not read the others.
    if frequent := [key for key, rate in rates.items() if rate]:
        old = stored_rates(frequent)
        if any(rates[key] > old.get(key, 0) for key in frequent):
            try:
                check_rate(stored_rates(stored), rates)
            except TooManySchedules as error:
                return Refuse(error)
    return None


def _touching(pending: Sequence[PendingWrite], mutations: Sequence[state_pb2.Mutation]) -> tuple[PendingWrite, ...]:
    return tuple(write for write in pending if any(mutation.key in write.keys for mutation in mutations))


def _admit(
    request: state_pb2.WriteRequest,
    mutations: Sequence[state_pb2.Mutation],
    log_write: logs.LogWrite | None,
    totals: LogTotals | None,
    reader: Reader,
    pending: Sequence[PendingWrite],
    settings: StateSettings,
    *,
    fingerprint: bytes,
) -> Accept | WaitFor | Refuse:
    """Check the user's limits for a write that has been reduced to puts, deletes and log rows."""
    user, log_bytes = request.user, log_write.added_bytes if log_write else 0
    counted = [mutation for mutation in mutations if mutation.key < JOURNAL_PREFIX]
    puts = [mutation for mutation in counted if mutation.HasField("put")]
    bytes_put = sum(item_bytes(mutation.key, mutation.put) for mutation in puts) + max(0, log_bytes)
    size, log_rows = reader.size(user, is_exact=False), logs.stored_size(totals)
    bound = UserSize(
        size.keys - log_rows.keys + len(puts) + sum(other.keys_put for other in pending),
        size.bytes - log_rows.bytes + (totals.live_bytes if totals else 0) + bytes_put
        + sum(other.bytes_put for other in pending),
    )  # fmt: skip
    share = used_share(bound, settings) if counted or log_write else 0
    if share >= NEAR_SHARE:  # A long thread must not make every write take the exact check.
        share = used_share(UserSize(bound.keys - thread_size(reader, user).keys, bound.bytes), settings)
    frees_space = log_bytes < 0 or bool(counted)
    if share > 1 and bytes_put and not user.startswith(CACHE_PREFIX):  # Cache versions have a bound of their own.
        if earlier := tuple(other for other in pending if min(other.keys, default="") < JOURNAL_PREFIX):
            return WaitFor(earlier)
        if excess := _limit_error(user, counted, log_bytes, reader, settings):
            return excess
    rows = {mutation.key: mutation.put if mutation.HasField("put") else None for mutation in mutations}
    keys = [mutation.key for mutation in request.mutations]
    write = PendingWrite(
        user,
        request.request_id,
        frozenset(keys),
        len(puts),
        bytes_put,
        share >= NEAR_SHARE,
        frees_space=frees_space,
        fingerprint=fingerprint,
    )
    return _accept(write, rows, log_write)


def _sweep(request: state_pb2.WriteRequest, reader: Reader) -> Accept:
    totals = logs.read_totals(reader, request.user)
    log_write = None if totals is None else logs.LogWrite(reader, request.user, totals)
    if log_write:
        log_write.finish()
    return _accept(PendingWrite(request.user, request.request_id, frozenset(), 0, 0), {}, log_write)


def _erase(request: state_pb2.WriteRequest) -> Accept:
    rows = {mutation.key: mutation.put if mutation.HasField("put") else None for mutation in request.mutations}
    write = PendingWrite(request.user, request.request_id, frozenset(rows), 0, 0, needs_upkeep=True, frees_space=True)
    return _accept(write, rows, None)


def _accept(write: PendingWrite, rows: dict[str, bytes | None], log_write: logs.LogWrite | None) -> Accept:
    if log_write:
        rows |= log_write.rows
        write = replace(
            write, keys=write.keys.union(log_write.rows), needs_upkeep=write.needs_upkeep or log_write.has_trash
        )
    return Accept(rows, write)


def stored_id(request_id: str) -> str:
    """Return the hash under which a request ID is stored.

    The ID itself may contain the user's data, yet its record must outlive the user's erasure so that a late retry
    writes nothing.
    """
    return xxh3_128_hexdigest(request_id.encode())


def encode_record(user: str, rows: Mapping[str, bytes | None], request_id: str = "", fingerprint: bytes = b"") -> bytes:
    """Return the log record that stores some rows of a user, and deletes those whose value is None."""
    record = replication_pb2.Effects(
        user=user, request_id=request_id and stored_id(request_id), fingerprint=fingerprint
    )
    for key, value in rows.items():
        record.effects.add(key=key, value=value)
    return record.SerializeToString()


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


def _limit_error(
    user: str, mutations: Sequence[state_pb2.Mutation], log_bytes: int, reader: Reader, settings: StateSettings
) -> Refuse | None:
    """Refuse the write if it would exceed a per-user limit, counting applied rows only."""
    before = state_size(reader, user)
    keys_max, bytes_max = max(settings.user_keys_max, before.keys), max(settings.user_bytes_max, before.bytes)
    puts = [mutation for mutation in mutations if mutation.HasField("put")]
    keys_after = before.keys + len(puts)
    bytes_after = before.bytes + log_bytes + sum(item_bytes(mutation.key, mutation.put) for mutation in puts)
    replaced = _items(user, [mutation.key for mutation in mutations], reader)
    # Stop early, so that a full user can delete more large values than one read may load.
    while (keys_after > keys_max or bytes_after > bytes_max) and (item := next(replaced, None)):
        keys_after -= 1
        bytes_after -= item_bytes(item.key, item.value)
    if keys_after > keys_max:
        return Refuse(over_limit(keys_after, "keys", settings.user_keys_max), is_full=before.keys == keys_max)
    if bytes_after > bytes_max:
        is_full = bytes_max - before.bytes < min(FULL_ROOM_BYTES, (1 - NEAR_SHARE) * bytes_max)
        return Refuse(over_limit(bytes_after, "bytes", settings.user_bytes_max), is_full)
    return None


def item_bytes(key: str, value: bytes) -> int:
    """Return the bytes that an item counts towards its user's limit."""
    return len(key.encode("utf-8")) + len(value)


# Request validation


def check_user(user: str, include_hidden: bool = False) -> None:
    """Raise InvalidRequest if the user name is invalid."""
    _check_name("user", user, include_hidden and user.startswith((CACHE_PREFIX, JOURNAL_PREFIX)))


def check_write(request: state_pb2.WriteRequest) -> None:
    """Raise InvalidRequest if the write is malformed or too large."""
    if request.include_hidden:
        check_user(request.user, include_hidden=True)
    else:
        check_user_id(request.user)
    count = len(request.mutations)
    if request.sweeps_logs and (count or not request.include_hidden):
        raise InvalidRequest("sweeps_logs is for workers only; leave it unset")
    count_max = HIDDEN_MUTATIONS_MAX if request.include_hidden else MUTATIONS_MAX
    if not request.sweeps_logs and not 1 <= count <= count_max:
        raise InvalidRequest(f"a write must have 1 to {count_max} mutations, got {count}")
    total = _check_log_changes(request)
    seen: set[str] = set()
    for mutation in request.mutations:
        _check_name("key", mutation.key, request.include_hidden)
        if mutation.key in seen:
            raise InvalidRequest(f"key {mutation.key!r} appears twice in one write; write each key once")
        seen.add(mutation.key)
        if mutation.WhichOneof("operation") not in ("put", "log") and not mutation.delete:
            raise InvalidRequest(f"the mutation of key {mutation.key!r} sets neither put nor delete; set one")
        if mutation.put == LOG_MARKER:
            raise InvalidRequest(f"the value of key {mutation.key!r} is what marks a log; copy a log with append")
        if mutation.key < JOURNAL_PREFIX:
            _check_value(mutation, may_have_list=request.include_hidden)
        total += item_bytes(mutation.key, mutation.put)
    if total > WRITE_BYTES_MAX:
        raise InvalidRequest(
            f"a write must have at most {WRITE_BYTES_MAX} bytes, got {total}; split it into several writes"
        )
    if (size := len(request.request_id.encode("utf-8"))) > REQUEST_ID_BYTES_MAX:
        raise InvalidRequest(f"a request id must have at most {REQUEST_ID_BYTES_MAX} bytes, got {size}")
    if len(request.fingerprint) > FINGERPRINT_BYTES:
        raise InvalidRequest(
            f"a fingerprint must have at most {FINGERPRINT_BYTES} bytes, got {len(request.fingerprint)}"
        )


def _check_log_changes(request: state_pb2.WriteRequest) -> int:
    """Validate a write's log changes, and return the total bytes of the entries it appends. Raises InvalidRequest."""
    if not (changes := [mutation for mutation in request.mutations if mutation.HasField("log")]):
        return 0
    entries = sum(len(mutation.log.values) for mutation in changes)
    if len(changes) > WRITE_LOGS_MAX or entries > WRITE_ENTRIES_MAX:
        raise InvalidRequest(
            f"a write may append {WRITE_ENTRIES_MAX} entries and change {WRITE_LOGS_MAX} logs, got {entries} and "
            f"{len(changes)}; split it into several writes"
        )
    check_user(request.user)
    total = 0
    for mutation in changes:
        _check_name("key", mutation.key)
        sizes = list(map(len, mutation.log.values))
        if max(sizes, default=0) > ROW_INLINE_BYTES_MAX:
            raise InvalidRequest(
                f"an entry of log {mutation.key!r} has {max(sizes)} bytes, above the limit of "
                f"{ROW_INLINE_BYTES_MAX}; split it into several entries"
            )
        total += sum(sizes)
    return total


def _check_value(mutation: state_pb2.Mutation, *, may_have_list: bool) -> None:
    value = mutation.put
    if value.startswith(ROW_MARK):
        value, unset = split_row(value)
        if not may_have_list or len(unset) > LIST_INLINE_BYTES_MAX or value.startswith(ROW_MARK):
            raise InvalidRequest(f"the value of key {mutation.key!r} starts with the reserved {ROW_MARK!r}; encode it")
    size_bytes, bytes_max = len(value), ROW_INLINE_BYTES_MAX
    if reference := parse_reference(value):  # Named blobs, whose keys are hidden, may have any size.
        size_bytes, bytes_max = reference.size_bytes * (mutation.key < SYSTEM_PREFIX), VALUE_BYTES_MAX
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
    if request.HasField("log") and (len(request.keys) > 1 or request.log.start > POSITION_MAX):
        raise InvalidRequest(f"a read of a log must have one key, and start at or before position {POSITION_MAX}")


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
        if request.HasField("log") and (page := log_rows.read_page(reader, request.user, keys[0], request.log)):
            return state_pb2.ReadResponse(log=page)
        if len(keys) > LOAD_BATCH_ITEMS and reader.size(request.user, is_exact=False).bytes > READ_BYTES_MAX:
            for _ in _items(request.user, keys, reader):
                pass
        items = reader.get(request.user, keys)
    _check_response_size(sum(len(item.value) for item in items))
    for item in items:
        if item.value == LOG_MARKER:
            raise holds_log(item.key)
    return state_pb2.ReadResponse(items=_items_for(request, items))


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
    if request.keys_only:
        keys = reader.keys(request.user, limit + 1, request.prefix, start)
        keys = [key for key in keys if request.include_hidden or key < SYSTEM_PREFIX]
        page = [state_pb2.Item(key=key) for key in keys[:limit]]
        return state_pb2.ScanResponse(items=page, next_key=keys[limit] if len(keys) > limit else "")
    is_small = reader.size(request.user, is_exact=False).bytes <= READ_BYTES_MAX
    found: list[StateItem] = []
    total = 0
    while len(found) <= limit:
        wanted = limit + 1 - len(found)
        step = wanted if is_small else min(wanted, LOAD_BATCH_ITEMS)
        items = reader.scan(request.user, start, request.prefix, step)
        for item in items:
            if item.key.startswith(SYSTEM_PREFIX) and not request.include_hidden:  # Hidden keys sort last.
                return state_pb2.ScanResponse(items=_items_for(request, found))
            total += len(item.value)
            if len(found) == limit or (found and total > READ_BYTES_MAX):
                return state_pb2.ScanResponse(items=_items_for(request, found), next_key=item.key)
            found.append(item)
        if len(items) < step:
            break
        start = _after(items[-1].key)
    return state_pb2.ScanResponse(items=_items_for(request, found))


def _after(key: str) -> str:
    """Return the smallest string that sorts after `key` in byte order."""
    return key + "\0"


def describe(request: state_pb2.DescribeUserRequest, reader: Reader) -> state_pb2.DescribeUserResponse:
    """Return the user's size. The caller fills in the limits and the shard."""
    size = state_size(reader, request.user)
    return state_pb2.DescribeUserResponse(keys=size.keys, bytes=size.bytes)


def _items_for(request: state_pb2.ReadRequest | state_pb2.ScanRequest, rows: list[StateItem]) -> list[state_pb2.Item]:
    """Return the items of a response. Only those who may see hidden rows get the values' lists of unset fields."""
    if request.include_hidden:
        return [state_pb2.Item(key=row.key, value=row.value, version=row.version) for row in rows]
    return [state_pb2.Item(key=row.key, value=split_row(row.value)[0], version=row.version) for row in rows]
