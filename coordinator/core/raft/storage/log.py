"""The on-disk Raft log: append-only segments with a checksum per record, plus the term and vote.

This replaces PySyncObj's FileJournal, which compacts in place (a crash then loses acknowledged entries) and truncates
on every overlapping append.

Rules:
1. `add` writes the record to the operating system, so it survives a process crash. It survives power loss once `sync`
   returns. `Consensus` syncs once per step, before anything is acknowledged or counted.
2. The log is truncated only on a real conflict: a different term at the same index (Raft paper, figure 2, receiver
   rules 3 and 4). So `add` truncates, and `deleteEntriesFrom`, which PySyncObj calls on every overlap, does nothing.
   protocol/append_rules.py handles the consequences for the commit index.
3. Entries are compacted (`deleteEntriesTo`) only after a snapshot that covers them is durable. They leave memory at
   once. On disk, a segment is never rewritten, and is deleted only if neither the latest nor the previous snapshot
   needs it (`needed_from`). At startup, `align` drops the leftover entries from memory.
4. The term and vote are synced and renamed into place before `setCurrentTerm` returns, and thus before any message
   reveals them.
5. A torn write at the end of the last segment is dropped. That is a record that is truncated or has an unwritten
   (all-zero) sector. Any other corruption raises CorruptData with the file and offset. This includes a complete last
   record with a bad checksum, which was once synced and has since decayed.
6. Lost sectors can look like a torn write, or go unnoticed if the loss starts at a record boundary. The vote file
   therefore holds a high-water mark of the durable log (`mark`). It is written with every term, before every new
   segment, after every snapshot and at clean shutdown. A log that ends before the mark may have lost acknowledged
   entries and fails to open. The mark is lowered before a deliberate truncation. Records past the mark are not
   protected after a crash, since synced and unsynced records look the same.
7. After a failed fsync, the page cache can hold bytes that the disk lacks, and the next fsync succeeds without writing
   them ("fsyncgate"). At startup, everything past the mark is therefore written again in place.
"""

from __future__ import annotations

import logging
import os
import struct
import sys
import time
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from pysyncobj.journal import Journal as JournalInterface

from coordinator.common.model.errors import CorruptData
from coordinator.common.runtime.files import sync_directory, sync_file
from coordinator.core.raft.stats import DurationHistogram, RecentSyncs
from coordinator.core.raft.storage.files import ADVICE, has_snapshot
from coordinator.core.raft.storage.segment import (
    MAGIC,
    RECORD_HEADER,
    SEGMENT_HEADER,
    VERSION,
    Segment,
    has_later_record,
    has_unwritten_sector,
    segment_name,
    write_all,
)
from coordinator.core.raft.storage.vote import VOTE_NAME, VoteFile

RaftEntry = tuple[bytes, int, int]
"""(command, index, term), as PySyncObj keeps it."""

SEGMENT_BYTES_MAX = 8 << 20
"""Size at which a new segment starts: about 35,000 entries of 200 bytes, or two snapshot intervals."""

_fdatasync: Callable[[int], None] = partial(sync_file, is_data_only=True)

log = logging.getLogger(__name__)


class RaftLog(JournalInterface):  # type: ignore[misc]
    """PySyncObj's log interface, backed by a directory. The constructor recovers any existing log.

    Invariant: `self[i]` has index `self[0][1] + i`, and the segments hold at least these entries.
    Raises CorruptData if the files are corrupt, and OSError if the disk fails.
    """

    def __init__(self, directory: Path, owner: str, segment_bytes_max: int = SEGMENT_BYTES_MAX) -> None:
        self._directory = directory
        self._segment_bytes_max = segment_bytes_max
        self._entries: list[RaftEntry] = []
        self._segments: list[Segment] = []
        self._descriptor = -1
        self._durable_index = 0
        """Index of the last entry that `sync` has made durable; 0 for none."""
        self._has_failed = False
        self.truncations = 0
        """Number of times that entries were removed from the end of the log."""
        self.syncs = DurationHistogram()
        """Fsync latency."""
        self.recent_syncs = RecentSyncs()
        self._unfinished: Path | None = None
        """Path of the last segment file if a crash left its header incomplete. `_load` deletes that file."""
        self.size_bytes = 0
        """Bytes of the commands in the log."""
        self.needed_from: Callable[[], int] = lambda: sys.maxsize
        """Returns the first index that must stay on disk. Entries that are in memory always stay."""
        self.is_dirty = False
        """Whether there are unsynced writes."""
        self._vote = VoteFile(directory / VOTE_NAME, owner)
        self._load()

    # Reading

    def __getitem__(self, item: Any) -> Any:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is not in the log."""
        position = index - self[0][1]
        return int(self[position][2]) if 0 <= position < len(self) else None

    @property
    def start_location(self) -> str:
        """The file and offset where the log starts, for corruption errors."""
        return f"{self._segments[0].path if self._segments else self._directory}, offset 0"

    # Writing

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry, first truncating any conflicting suffix. Does nothing if the entry already exists."""
        if self._entries:
            position = idx - self._entries[0][1]
            if position < 0 or position > len(self._entries):
                raise ValueError(f"entry {idx} does not follow the log, which holds {self._describe_range()}")
            if position < len(self._entries):
                if self._entries[position][2] == term:
                    return
                self._truncate(idx)
        self._write(command, idx, term)
        self._entries.append((command, idx, term))
        self.size_bytes += len(command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Ignore PySyncObj's request to truncate the log. `add` truncates, and only on a real conflict (rule 2)."""

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Drop the first `entryTo` entries, which a durable snapshot must cover."""
        if entryTo <= 0:
            return
        self.size_bytes -= sum(len(entry[0]) for entry in self._entries[:entryTo])
        del self._entries[:entryTo]
        first_index = min(self._entries[0][1], self.needed_from())
        while len(self._segments) > 1 and self._segments[0].end_index <= first_index:
            self._segments.pop(0).path.unlink(missing_ok=True)
        sync_directory(self._directory)
        self.mark()

    def clear(self) -> None:
        """Delete all entries. The snapshot that replaces them must already be durable."""
        self.truncations += 1
        self._lower_mark(0)
        self._close_descriptor()
        while self._segments:
            self._segments.pop().path.unlink(missing_ok=True)
        self._entries.clear()
        self.size_bytes = 0

    def holds(self, before: RaftEntry, last: RaftEntry) -> bool:
        """Return whether the log contains a snapshot's last two entries, and so continues from that snapshot."""
        position = last[1] - self._entries[0][1] if self._entries else -1
        return 0 < position < len(self._entries) and all(
            self._entries[at][1:] == entry[1:] for at, entry in ((position - 1, before), (position, last))
        )

    def align(self, before: RaftEntry, last: RaftEntry) -> bool:
        """Make the log start with a durable snapshot's last two entries, as PySyncObj requires.

        If the log contains `last`, keeps the later entries and returns True. Otherwise replaces the log and returns
        False. Raises CorruptData if the log starts after `before`, since the gap may hold acknowledged entries.
        """
        if self._entries and self._entries[0][1] > before[1]:
            path, found = self._segments[0].path, self._entries[0][1]
            self._raise_corrupt(path, 0, f"the log begins at entry {found}, but the snapshot ends with entry {last[1]}")
        position = last[1] - self._entries[0][1] if self._entries else -1
        if 0 < position < len(self._entries) and self._entries[position][2] == last[2]:
            self.deleteEntriesTo(position - 1)
            return True
        self.clear()
        self.add(*before)
        self.add(*last)
        return False

    def sync(self) -> None:
        """Make all added entries durable."""
        if self._descriptor >= 0:
            started_s = time.perf_counter()
            try:
                _fdatasync(self._descriptor)
            except OSError:
                # The kernel may have dropped the dirty pages, so a successful retry would prove nothing.
                self._has_failed = True
                raise
            ended_s = time.perf_counter()
            self.syncs.observe(ended_s - started_s)
            self.recent_syncs.observe(started_s, ended_s)
        self.is_dirty = False
        self._durable_index = self._entries[-1][1] if self._entries else 0

    def mark(self) -> None:
        """Sync the log and store its last index in the vote file, so that a restart detects lost entries (rule 6)."""
        if self._has_failed:
            return
        if self.is_dirty:
            self.sync()
        if self._vote.log_end != self._durable_index:
            self._vote.store(self._vote.term, self._vote.voted_for, self._durable_index)

    def _lower_mark(self, index: int) -> None:
        """Lower the vote file's high-water mark to `index` before deliberately truncating the entries after it."""
        self._durable_index = min(self._durable_index, index)
        if self._vote.log_end > index:
            self._vote.store(self._vote.term, self._vote.voted_for, index)

    # Term, vote, commit index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Durably store the term and vote."""
        self._vote.store(term, votedForNodeId, self._durable_index)

    def getCurrentTerm(self) -> int:
        return self._vote.term

    def getVotedForNodeId(self) -> str | None:
        return self._vote.voted_for

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Do nothing: a restart safely resumes from the snapshot's index, and the leader resends its commit index."""

    def getRaftCommitIndex(self) -> int:
        return 1

    def _destroy(self) -> None:
        self._close_descriptor()

    close = _destroy

    # Files

    def _write(self, command: bytes, index: int, term: int) -> None:
        if not self._segments or self._segments[-1].size_bytes >= self._segment_bytes_max:
            self._start_segment(index)
        segment = self._segments[-1]
        self.is_dirty = True
        tail = struct.pack(">IQQ", len(command), index, term) + command
        record = zlib.crc32(tail).to_bytes(4, "big") + tail
        write_all(self._descriptor, record)
        segment.offsets.append(segment.size_bytes)
        segment.size_bytes += len(record)

    def _start_segment(self, first_index: int) -> None:
        self.sync()
        if self._segments:
            self.mark()
        self._close_descriptor()
        segment = Segment(self._directory / segment_name(first_index), first_index)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | getattr(os, "O_BINARY", 0)
        self._descriptor = os.open(segment.path, flags, 0o600)
        os.write(self._descriptor, SEGMENT_HEADER.pack(MAGIC, VERSION, first_index))
        # Sync the header before writing any record, so that a torn header implies an empty segment.
        _fdatasync(self._descriptor)
        self._segments.append(segment)
        sync_directory(self._directory)

    def _truncate(self, index: int) -> None:
        """Remove the entries from `index` on. The newest segments go first, so a crash always leaves a prefix."""
        self.truncations += 1
        self._lower_mark(index - 1)
        count = len(self._segments)
        while len(self._segments) > 1 and self._segments[-1].first_index >= index:
            self._close_descriptor()
            self._segments.pop().path.unlink()
        if len(self._segments) < count:
            # Otherwise power loss could resurrect the deleted segments after the new entries.
            sync_directory(self._directory)
        self._truncate_segment(self._segments[-1], index - self._segments[-1].first_index)
        removed = self._entries[index - self._entries[0][1] :]
        del self._entries[index - self._entries[0][1] :]
        self.size_bytes -= sum(len(entry[0]) for entry in removed)

    def _truncate_segment(self, segment: Segment, records: int) -> None:
        self.is_dirty = True
        if records < len(segment.offsets):
            segment.size_bytes = segment.offsets[records]
            del segment.offsets[records:]
        self._open_last(segment)
        # Otherwise power loss could leave the old file length with partly overwritten records.
        _fdatasync(self._descriptor)

    def _open_last(self, segment: Segment) -> None:
        """Open the last segment for appending, discarding anything after its last valid record."""
        self._close_descriptor()
        self._descriptor = os.open(segment.path, os.O_RDWR | getattr(os, "O_BINARY", 0))
        os.ftruncate(self._descriptor, segment.size_bytes)
        os.lseek(self._descriptor, segment.size_bytes, os.SEEK_SET)

    def _close_descriptor(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    # Recovery

    def _load(self) -> None:
        paths = sorted(self._directory.glob("journal-*.log"))
        for path in paths:
            self._load_segment(path, is_last=path is paths[-1])
        if not self._segments and self._vote.term and not has_snapshot(self._directory):
            raise CorruptData(f"{self._directory}: the log is missing, but this master has already voted", ADVICE)
        end = self._entries[-1][1] if self._entries else 0
        if end < self._vote.log_end:
            segment = self._segments[-1] if self._segments else Segment(self._directory, 0)
            lost = f"the log ends with entry {end}, but it was durable up to entry {self._vote.log_end}"
            self._raise_corrupt(segment.path, segment.size_bytes if self._segments else 0, lost)
        if self._unfinished:
            log.warning("%s: removed an incomplete segment left by a crash", self._unfinished)
            self._unfinished.unlink()
        self._durable_index = self._vote.log_end
        # After a crash, file contents and directory entries may exist only in the page cache.
        self.is_dirty = bool(self._segments)
        sync_directory(self._directory)
        if self._segments:
            self._open_last(self._segments[-1])
            self._rewrite_unmarked(self._segments[-1])
        self.size_bytes = sum(len(entry[0]) for entry in self._entries)

    def _rewrite_unmarked(self, segment: Segment) -> None:
        """Write the records after the high-water mark again, in case a failed fsync left them off the disk.

        They are always in the last segment. See rule 7.
        """
        marked = self._vote.log_end + 1 - segment.first_index
        offsets = [*segment.offsets, segment.size_bytes]
        start = offsets[min(marked, len(offsets) - 1)] if marked > 0 else 0
        os.lseek(self._descriptor, start, os.SEEK_SET)
        write_all(self._descriptor, segment.path.read_bytes()[start:])

    def _load_segment(self, path: Path, *, is_last: bool) -> None:
        data = path.read_bytes()
        if len(data) < SEGMENT_HEADER.size or not any(data):
            if not is_last:
                self._raise_corrupt(path, 0, "truncated header")
            self._unfinished = path
            return
        magic, version, first_index = SEGMENT_HEADER.unpack_from(data)
        if magic != MAGIC or version != VERSION:
            self._raise_corrupt(path, 0, f"not a version {VERSION} segment")
        if path.name != segment_name(first_index):
            self._raise_corrupt(path, 0, f"first index {first_index} in the header does not match the file name")
        if self._entries and first_index != self._entries[-1][1] + 1:
            self._raise_corrupt(
                path, 0, f"segment begins at entry {first_index}, but the log so far is {self._describe_range()}"
            )
        segment = Segment(path, first_index)
        self._segments.append(segment)
        while segment.size_bytes < len(data):
            size = self._read_record(segment, data)
            if size == 0:
                if not is_last or has_later_record(segment, data):
                    self._raise_corrupt(path, segment.size_bytes, "truncated record in the middle of the log")
                log.warning("%s: dropped a torn record at offset %d", path, segment.size_bytes)
                return
            segment.offsets.append(segment.size_bytes)
            segment.size_bytes += size

    def _read_record(self, segment: Segment, data: bytes) -> int:
        """Load the next record and return its size, or 0 if it is torn."""
        offset = segment.size_bytes
        if len(data) - offset < RECORD_HEADER.size or not any(memoryview(data)[offset:]):
            return 0
        checksum, length, index, term = RECORD_HEADER.unpack_from(data, offset)
        end: int = offset + RECORD_HEADER.size + length
        if end > len(data):
            corrected_header = struct.pack(">IQQ", len(data) - offset - RECORD_HEADER.size, index, term)
            if zlib.crc32(memoryview(data)[offset + RECORD_HEADER.size :], zlib.crc32(corrected_header)) == checksum:
                self._raise_corrupt(segment.path, offset, f"the last record has an invalid length {length}")
            return 0
        if zlib.crc32(memoryview(data)[offset + 4 : end]) != checksum:
            is_length_lost = has_unwritten_sector(data, offset, offset + RECORD_HEADER.size)
            if is_length_lost or (end == len(data) and has_unwritten_sector(data, offset, end)):
                return 0
            self._raise_corrupt(segment.path, offset, "checksum mismatch")
        if index != segment.end_index:
            self._raise_corrupt(segment.path, offset, f"found entry {index}, expected {segment.end_index}")
        self._entries.append((data[offset + RECORD_HEADER.size : end], index, term))
        return end - offset

    def _raise_corrupt(self, path: Path, offset: int, problem: str) -> NoReturn:
        raise CorruptData(f"{path}, offset {offset}: {problem}", ADVICE)

    def _describe_range(self) -> str:
        return f"{self._entries[0][1]} to {self._entries[-1][1]}" if self._entries else "empty"
