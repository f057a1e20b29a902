"""The Raft log on disk."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.common.model.errors import CorruptData
from coordinator.core.raft.storage.log import RaftEntry, RaftLog

pytestmark = pytest.mark.windows

OWNER = "test/m1"


def open_journal(directory: Path, segment_bytes_max: int = 200) -> RaftLog:
    """Open a log with small segments, so that a few entries fill several."""
    return RaftLog(directory, OWNER, segment_bytes_max)


def entries(first: int, last: int, term: int = 1) -> Iterator[RaftEntry]:
    """Yield distinguishable entries."""
    for index in range(first, last + 1):
        yield b"\x00command %d of term %d" % (index, term), index, term


def fill(directory: Path, last: int, term: int = 1) -> list[Path]:
    """Write entries 1 to `last` and return the segments."""
    with closing(open_journal(directory)) as raft_log:
        for entry in entries(1, last, term):
            raft_log.add(*entry)
    return sorted(directory.glob("journal-*.log"))


def test_entries_survive_reopening(tmp_path: Path) -> None:
    """Entries in several segments are read back after reopening, and more can be appended."""
    assert len(fill(tmp_path, 50)) > 3
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == list(entries(1, 50))
        assert raft_log.size_bytes == sum(len(entry[0]) for entry in entries(1, 50))
        raft_log.add(*next(entries(51, 51)))
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[-1] == next(entries(51, 51))


def test_overlap_without_conflict_keeps_the_log(tmp_path: Path) -> None:
    """Re-adding existing entries keeps them and all later ones; unmodified PySyncObj truncates."""
    fill(tmp_path, 20)
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.deleteEntriesFrom(5)
        for entry in entries(6, 10):
            raft_log.add(*entry)
        assert raft_log[:] == list(entries(1, 20))


def test_conflict_truncates_the_log_on_disk(tmp_path: Path) -> None:
    """An entry with a different term replaces the existing one and all later ones, across segments."""
    fill(tmp_path, 50)
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.add(*next(entries(8, 8, term=2)))
        expected = [*entries(1, 7), *entries(8, 8, term=2)]
        assert raft_log[:] == expected
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == expected


def test_gap_is_refused(tmp_path: Path) -> None:
    """An entry that does not follow the log is a bug, not data."""
    fill(tmp_path, 5)
    with closing(open_journal(tmp_path)) as raft_log, pytest.raises(ValueError, match="does not follow"):
        raft_log.add(b"\x00", 7, 1)


def test_compaction_drops_whole_segments_and_rewrites_none(tmp_path: Path) -> None:
    """Compaction deletes old segments and leaves the others unchanged."""
    before = {path: path.read_bytes() for path in fill(tmp_path, 50)}
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.deleteEntriesTo(30)
        assert raft_log[0] == next(entries(31, 31))
    after = {path: path.read_bytes() for path in sorted(tmp_path.glob("journal-*.log"))}
    assert 1 < len(after) < len(before)
    assert all(before[path] == content for path, content in after.items())


def test_align_keeps_what_follows_the_snapshot(tmp_path: Path) -> None:
    """A kill between snapshot and compaction loses no entries; unmodified PySyncObj clears the log."""
    fill(tmp_path, 50)
    before, last = entries(29, 30)
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.align(before, last)
        assert raft_log[:] == list(entries(29, 50))


def test_align_replaces_a_log_that_contradicts(tmp_path: Path) -> None:
    """A log that lacks the snapshot's last entry is replaced."""
    fill(tmp_path, 10)
    before, last = entries(29, 30, term=4)
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.align(before, last)
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == [before, last]


@pytest.mark.parametrize("cut", range(1, 40, 3))
def test_torn_tail_is_dropped(tmp_path: Path, cut: int) -> None:
    """A partially written last record is dropped, and earlier records are kept."""
    segment = fill(tmp_path, 5)[-1]
    content = segment.read_bytes()
    segment.write_bytes(content[:-cut])
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == list(entries(1, 4))
        raft_log.add(*next(entries(5, 5)))
    assert segment.read_bytes() == content


def test_corruption_in_the_middle_refuses_to_start(tmp_path: Path) -> None:
    """A flipped byte before the last record raises an error that names the file; the log is not truncated."""
    segment = fill(tmp_path, 5)[0]
    content = segment.read_bytes()
    last_record = content.rindex(b"\x00command 5") - 24
    for position in range(last_record):
        segment.write_bytes(content[:position] + bytes([content[position] ^ 0x40]) + content[position + 1 :])
        with pytest.raises(CorruptData, match=segment.name):
            open_journal(tmp_path)


def test_missing_segment_refuses_to_start(tmp_path: Path) -> None:
    """A hole in the log is corruption."""
    fill(tmp_path, 50)[1].unlink()
    with pytest.raises(CorruptData, match="begins at entry"):
        open_journal(tmp_path)


def test_missing_log_refuses_to_start(tmp_path: Path) -> None:
    """A master that has voted and lost its log must not come back as a new one."""
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.add(b"\x01", 1, 0)
        raft_log.setCurrentTerm(3, "m2")
    for path in tmp_path.glob("journal-*.log"):
        path.unlink()
    with pytest.raises(CorruptData, match="the log is missing"):
        open_journal(tmp_path)


def test_term_and_vote_survive(tmp_path: Path) -> None:
    """A master does not vote twice in a term because it was restarted."""
    fill(tmp_path, 1)
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.setCurrentTerm(7, "m3")
    (tmp_path / "vote.json.new").write_bytes(b"half")
    with closing(open_journal(tmp_path)) as raft_log:
        assert (raft_log.getCurrentTerm(), raft_log.getVotedForNodeId()) == (7, "m3")


def test_vote_must_be_valid(tmp_path: Path) -> None:
    """A vote that cannot be read, or is missing beside a log, refuses to start."""
    fill(tmp_path, 2)
    vote = tmp_path / "vote.json"
    content = vote.read_bytes()
    for corrupted in (b"", b"{}", content.replace(b'"term": 0', b'"term": 9')):
        vote.write_bytes(corrupted)
        with pytest.raises(CorruptData, match="vote"):
            open_journal(tmp_path)
    vote.unlink()
    with pytest.raises(CorruptData, match="missing"):
        open_journal(tmp_path)


def test_directory_of_another_master_is_refused(tmp_path: Path) -> None:
    """Two masters on one directory, or a copied one, would vote twice."""
    fill(tmp_path, 2)
    with pytest.raises(CorruptData, match="belongs to test/m1, not to test/m2"):
        RaftLog(tmp_path, "test/m2")
