"""The snapshot file format, and the store through which PySyncObj writes, sends and receives snapshots.

File: "FCSNAP" | version u16 | body length u64 | crc32 of the body u32 | body.
Body: the last two log entries included in the state, oldest first (each index u64 | term u64 | length u32 | command),
then the encoded state. All numbers are big-endian. PySyncObj needs both entries because its log is never empty.

Rules:
1. A file is renamed to `snapshot` only if it is durable and newer than the current one. A slow local write must not
   replace a newer snapshot received from the leader.
2. A received snapshot is verified, decoded and synced in a thread before the rename. A corrupt one is logged and
   discarded. The old snapshot stays, and the leader sends again.
3. The log is compacted only after the rename, when `checkSerializing` returns SUCCESS.
4. States are immutable, so a thread encodes and writes one while the state machine continues. Nothing forks.
5. The replaced snapshot is kept as `snapshot.previous`, along with the log after it (`needed_from`). If `snapshot` is
   corrupt at startup, the master falls back to those two, which hold everything that it acknowledged. Installing a
   leader's snapshot can leave a gap between them. Falling back would then lose acknowledged entries, so it is refused,
   and such a previous snapshot is deleted at once. There is no fallback from an intact snapshot that this software
   version cannot read.
"""

from __future__ import annotations

import contextlib
import io
import logging
import struct
import time
import zlib
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from pysyncobj.config import SERIALIZER_STATE

from coordinator.common.model.errors import CorruptData
from coordinator.common.runtime.files import PRIVATE_FILE_MODE, replace_file, sync_directory, write_and_sync
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.raft.stats import SnapshotStats
from coordinator.core.raft.storage.files import ADVICE, PREVIOUS_NAME, SNAPSHOT_NAME
from coordinator.core.raft.storage.log import RaftEntry

CHUNK_BYTES = 256 << 10
"""Size of the chunks in which a snapshot is sent to a follower, one chunk per frame."""
RETRY_S = 5.0
"""Delay before retrying a failed snapshot write."""
_HEADER = struct.Struct(">6sHQI")
_ENTRY_HEADER = struct.Struct(">QQI")
_MAGIC = b"FCSNAP"
_VERSION = 1

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state and the last two log entries that it includes."""

    before: RaftEntry
    last: RaftEntry
    state: State

    @property
    def index(self) -> int:
        """Index of the last log entry that the state includes."""
        return self.last[1]


def encode_file(snapshot: Snapshot, encode: Callable[[State], bytes] = encode_snapshot) -> bytes:
    """Serialize a snapshot to its file format."""
    parts = []
    for command, index, term in (snapshot.before, snapshot.last):
        parts += [_ENTRY_HEADER.pack(index, term, len(command)), command]
    body = b"".join([*parts, encode(snapshot.state)])
    return _HEADER.pack(_MAGIC, _VERSION, len(body), zlib.crc32(body)) + body


def decode_file(data: bytes, name: str, decode: Callable[[bytes], State] = decode_snapshot) -> Snapshot:
    """Parse a snapshot file. Raises CorruptData, mentioning `name`, if it is invalid."""
    _check(data, name)
    (before, last), offset = _read_entries(data, name)
    state = decode(data[offset:])
    if last[1] != before[1] + 1 or state.index > last[1]:
        found = f"entries {before[1]} and {last[1]} do not match state index {state.index}"
        raise CorruptData(f"{name}, offset {_HEADER.size}: {found}", ADVICE)
    return Snapshot(before, last, state)


def _read_entries(data: bytes, name: str) -> tuple[tuple[RaftEntry, RaftEntry], int]:
    """Return the two log entries of a verified file, and the offset of the encoded state."""
    entries: list[RaftEntry] = []
    offset = _HEADER.size
    for _ in range(2):
        if offset + _ENTRY_HEADER.size > len(data):
            raise CorruptData(f"{name}, offset {offset}: truncated log entries", ADVICE)
        index, term, length = _ENTRY_HEADER.unpack_from(data, offset)
        offset += _ENTRY_HEADER.size
        entries.append((data[offset : offset + length], index, term))
        offset += length
    return (entries[0], entries[1]), offset


def _check(data: bytes, name: str) -> None:
    if len(data) < _HEADER.size:
        raise CorruptData(f"{name}, offset 0: truncated header ({len(data)} bytes)", ADVICE)
    magic, version, length, checksum = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise CorruptData(f"{name}, offset 0: not a snapshot file", ADVICE)
    if version != _VERSION:
        known = f"version {version}, this software reads {_VERSION}"
        raise CorruptData(f"{name}, offset 6: {known}; run the software that wrote it, or: {ADVICE}")
    if length != len(data) - _HEADER.size:
        found = len(data) - _HEADER.size
        raise CorruptData(f"{name}, offset 8: body has {found} bytes, expected {length}", ADVICE)
    if zlib.crc32(memoryview(data)[_HEADER.size :]) != checksum:
        raise CorruptData(f"{name}, offset {_HEADER.size}: checksum mismatch", ADVICE)


def _is_intact(data: bytes) -> bool:
    """Return whether the magic, length and checksum are valid, which rules out disk corruption."""
    if len(data) < _HEADER.size:
        return False
    magic, _, length, checksum = _HEADER.unpack_from(data)
    body = memoryview(data)[_HEADER.size :]
    return bool(magic == _MAGIC and length == len(body) and zlib.crc32(body) == checksum)


class SnapshotStore:
    """One master's snapshots. Replaces PySyncObj's Serializer and keeps its method names.

    The owner sets these callbacks:
        current_state: Returns the state to write.
        applied_index: Returns the index that a received snapshot must exceed.
        may_send: Returns whether a peer's link can take another chunk.
        on_written: Called from any thread when a background write or verification ends.
        on_corrupt: Called when the latest snapshot turns out to be unreadable.
    """

    def __init__(
        self,
        directory: Path,
        executor: Executor,
        encode: Callable[[State], bytes] = encode_snapshot,
        decode: Callable[[bytes], State] = decode_snapshot,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._monotonic = monotonic
        self._path = directory / SNAPSHOT_NAME
        self._previous_path = directory / PREVIOUS_NAME
        self._executor = executor
        self._encode = encode
        self._decode = decode
        self._writing: Future[SnapshotStats] | None = None
        self._checking: Future[tuple[Snapshot, SnapshotStats]] | None = None
        self.stats = SnapshotStats()
        """Describes the latest snapshot on disk."""
        self._previous_index = 0
        """Index of the last log entry in the fallback snapshot (`snapshot.previous`), or 0 if there is none."""
        self._is_corrupt = False
        """Whether the latest snapshot was found corrupt while sending. If so, it must not replace the previous one."""
        self._opening: Future[BinaryIO] | None = None
        self._outgoing: dict[Any, BinaryIO] = {}
        self._incoming: BinaryIO | None = None
        self.current_state: Callable[[], State] = State
        self.applied_index: Callable[[], int] = lambda: 0
        self.may_send: Callable[[Any], bool] = lambda node: True
        self.on_written: Callable[[], None] = lambda: None
        self._retry_at = 0.0
        self.on_corrupt: Callable[[], None] = lambda: None

    # Loading

    def load(self, is_in_log: Callable[[RaftEntry, RaftEntry], bool] = lambda before, last: True) -> Snapshot | None:
        """Load the newest usable snapshot, or return None if there are no snapshots.

        `is_in_log` reports whether the log contains a snapshot's two entries. Raises CorruptData if starting would lose
        acknowledged entries (rule 5).
        """
        for leftover in self._path.parent.glob(SNAPSHOT_NAME + ".*.tmp"):
            leftover.unlink()
        snapshot = self._load_newest(is_in_log)
        if snapshot is not None:
            self._previous_index = self._find_previous(is_in_log)
        return snapshot

    def _load_newest(self, is_in_log: Callable[[RaftEntry, RaftEntry], bool]) -> Snapshot | None:
        data = b""
        try:
            data = self._path.read_bytes()
            return self._loaded(decode_file(data, str(self._path), self._decode), len(data))
        except FileNotFoundError:
            # A crash between the two renames in `_install` leaves only the previous snapshot.
            if not self._previous_path.exists():
                return None
            corruption = None
        except CorruptData as error:
            if _is_intact(data) or not self._previous_path.exists():
                raise
            corruption = error
        data = self._previous_path.read_bytes()
        snapshot = decode_file(data, str(self._previous_path), self._decode)
        if not is_in_log(snapshot.before, snapshot.last):
            reason = corruption or CorruptData(f"{self._path}, offset 0: missing", ADVICE)
            log.error("%s is valid, but the log does not continue from entry %d", self._previous_path, snapshot.index)
            raise reason
        if corruption is not None:
            log.error("%s", corruption)
            log.error("falling back to %s (entry %d) and the log after it", self._previous_path, snapshot.index)
            replace_file(self._path, self._path.with_name(SNAPSHOT_NAME + ".damaged"))
        replace_file(self._previous_path, self._path)
        sync_directory(self._path.parent)
        return self._loaded(snapshot, len(data))

    def _loaded(self, snapshot: Snapshot, size_bytes: int) -> Snapshot:
        self.stats = SnapshotStats(snapshot.index, size_bytes, snapshot.state.time_ms / 1_000)
        return snapshot

    def _find_previous(self, is_in_log: Callable[[RaftEntry, RaftEntry], bool]) -> int:
        """Return the previous snapshot's index, or 0 if there is none. An unusable one is deleted."""
        try:
            data = self._previous_path.read_bytes()
            _check(data, str(self._previous_path))
            (before, last), _ = _read_entries(data, str(self._previous_path))
        except FileNotFoundError:
            return 0
        except CorruptData as error:
            log.error("%s", error)
        else:
            if is_in_log(before, last):
                return last[1]
        self.drop_previous()
        return 0

    def drop_previous(self) -> None:
        """Delete the previous snapshot, once the log no longer continues from it."""
        self._previous_index = 0
        self._previous_path.unlink(missing_ok=True)

    @property
    def needed_from(self) -> int:
        """The first log index that must stay on disk: the first of the oldest snapshot's two entries."""
        return (self._previous_index or self.stats.index) - 1

    def close(self) -> None:
        """Close open files. A write in progress finishes under its temporary name."""
        # If a full disk stopped this master, flushing the buffered bytes fails again.
        with contextlib.suppress(OSError):
            self._close(self._incoming)
        self._incoming = None
        self._outgoing.clear()
        self._opening = None

    # Writing: PySyncObj calls serialize, then checkSerializing on every tick

    def serialize(self, data: Any, id: int) -> None:
        """Start writing the current state. `data` is (unused, last entry, preceding entry, members)."""
        state = self.current_state()
        _, last, before, _ = data
        snapshot = Snapshot(tuple(before), tuple(last), state)
        self._writing = self._executor.submit(self._write, snapshot)
        self._writing.add_done_callback(lambda _: self.on_written())

    def _write(self, snapshot: Snapshot) -> SnapshotStats:
        data = encode_file(snapshot, self._encode)
        write_and_sync(self._temporary("written"), data)
        return SnapshotStats(snapshot.index, len(data), snapshot.state.time_ms / 1_000)

    def checkSerializing(self) -> tuple[int, int | None]:
        """Return the write's status and the index to compact up to. SUCCESS and FAILED are returned only once."""
        if self._writing is None:
            is_pausing = self._monotonic() < self._retry_at
            return SERIALIZER_STATE.SERIALIZING if is_pausing else SERIALIZER_STATE.NOT_SERIALIZING, None
        if not self._writing.done():
            return SERIALIZER_STATE.SERIALIZING, None
        writing, self._writing = self._writing, None
        error = writing.exception()
        if error is not None:
            log.error(
                "could not write a snapshot: %s; retrying in %g s, the log keeps growing until then", error, RETRY_S
            )
            self._retry_at = self._monotonic() + RETRY_S
            return SERIALIZER_STATE.FAILED, None
        stats = writing.result()
        if stats.index < self.stats.index or (stats.index == self.stats.index and not self._is_corrupt):
            return SERIALIZER_STATE.FAILED, None
        self._install(self._temporary("written"), stats)
        # PySyncObj's compacted log starts with the snapshot's second-to-last entry.
        return SERIALIZER_STATE.SUCCESS, stats.index - 1

    def _install(self, temporary: Path, stats: SnapshotStats) -> None:
        if self.stats.index and not self._is_corrupt:
            replace_file(self._path, self._previous_path)
            self._previous_index = self.stats.index
        replace_file(temporary, self._path)
        sync_directory(self._path.parent)
        self.stats, self._is_corrupt = stats, False

    # Sending

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool] | None:
        """Return a follower's next chunk as `(data, is_first, is_last)`, or None if nothing can be sent yet."""
        if not self.may_send(node):
            return None
        file = self._outgoing.get(node)
        is_first = file is None
        try:
            if file is None:
                file = self._poll_open()
                if file is None:
                    return None
                self._outgoing[node] = file
            data = file.read(CHUNK_BYTES)
        except (OSError, CorruptData) as error:
            problem = error.problem if isinstance(error, CorruptData) else str(error)
            log.error("cannot send a snapshot to %s: %s; writing a new one", node, problem)
            self.cancelTransmisstion(node)
            self._is_corrupt = True
            self.on_corrupt()
            return None
        is_last = not data
        if is_last:
            self.cancelTransmisstion(node)
        return data, is_first, is_last

    def _poll_open(self) -> BinaryIO | None:
        """Return the snapshot's content once a background thread has verified it, and None until then."""
        if self._opening is None:
            self._opening = self._executor.submit(self._open_checked)
            self._opening.add_done_callback(lambda _: self.on_written())
        if not self._opening.done():
            return None
        opening, self._opening = self._opening, None
        return opening.result()

    def _open_checked(self) -> BinaryIO:
        # Send from memory. A transfer can outlast the next rotation, and Windows cannot rename an open file.
        data = self._path.read_bytes()
        _check(data, str(self._path))
        return io.BytesIO(data)

    def cancelTransmisstion(self, node: Any) -> None:
        """Abort the transfer to a follower. The misspelled name is PySyncObj's."""
        self._close(self._outgoing.pop(node, None))

    # Receiving: PySyncObj delivers chunks, and Consensus polls take_received at every step

    def setTransmissionData(self, data: tuple[bytes, bool, bool] | None) -> bool:
        """Store a chunk. Always returns False, so that PySyncObj does not acknowledge an unverified snapshot."""
        if not data or self.is_checking:
            return False
        content, is_first, is_last = data
        if is_first:
            self._close(self._incoming)
            self._temporary("received").touch(PRIVATE_FILE_MODE)
            self._incoming = self._temporary("received").open("wb")
        if self._incoming is None:
            return False
        self._incoming.write(content)
        if is_last:
            self._incoming = self._close(self._incoming)
            self._checking = self._executor.submit(self._check_received)
            self._checking.add_done_callback(lambda _: self.on_written())
        return False

    @property
    def is_checking(self) -> bool:
        """Whether a received snapshot is being verified: from its last chunk until `take_received` collects it."""
        return self._checking is not None

    def _check_received(self) -> tuple[Snapshot, SnapshotStats]:
        temporary = self._temporary("received")
        data = temporary.read_bytes()
        snapshot = decode_file(data, "snapshot received from the leader", self._decode)
        write_and_sync(temporary, data)
        return snapshot, SnapshotStats(snapshot.index, len(data), snapshot.state.time_ms / 1_000)

    def take_received(self) -> Snapshot | None:
        """Install and return a received snapshot if it is verified and newer than the applied state.

        Each snapshot is returned once. Raises OSError if the disk fails.
        """
        if self._checking is None or not self._checking.done():
            return None
        checking, self._checking = self._checking, None
        try:
            snapshot, stats = checking.result()
        except CorruptData as error:
            log.error("%s: discarded, keeping the current state", error)
            self._temporary("received").unlink(missing_ok=True)
            return None
        if snapshot.index <= self.applied_index():
            self._temporary("received").unlink(missing_ok=True)
            return None
        self._install(self._temporary("received"), stats)
        return snapshot

    def _temporary(self, kind: str) -> Path:
        return self._path.with_name(f"{SNAPSHOT_NAME}.{kind}.tmp")

    @staticmethod
    def _close(file: BinaryIO | None) -> None:
        if file is not None:
            file.close()
