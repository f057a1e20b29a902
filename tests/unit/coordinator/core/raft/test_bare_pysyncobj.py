"""Defects of unmodified PySyncObj 0.3.17 that can be shown without a cluster.

These tests exercise the library, not our code. If one fails after an upgrade, the library has changed and our
workaround may be obsolete. tests/sim/test_raft_mutations.py lists all defects and their tests.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.journal import FileJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

# The library leaves its files to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")


class Nowhere(Transport):  # type: ignore[misc]
    """A transport that sends nothing and has no peers."""

    def __init__(self) -> None:
        super().__init__(None, None, None)

    def send(self, node: Node, message: object) -> bool:
        return True

    def destroy(self) -> None:
        pass


class Bare(SyncObj):  # type: ignore[misc]
    """A master on the bare library, with two attributes: one made before `super().__init__()` and one after."""

    def __init__(self, others: list[Node], **settings: Any) -> None:
        self.early: list[int] = []
        conf = SyncObjConf(autoTick=False, **settings)
        super().__init__(Node("m1"), others, conf=conf, transport=Nowhere())
        self.late: list[int] = []

    @replicated  # type: ignore[untyped-decorator]
    def add(self, number: int) -> None:
        self.early.append(number)
        self.late.append(number)

    @replicated  # type: ignore[untyped-decorator]
    def fail(self) -> None:
        raise RuntimeError("a bad command")


@contextmanager
def alone(monkeypatch: pytest.MonkeyPatch, now_s: list[float], **settings: Any) -> Iterator[Bare]:
    """Yield the leader of a single-node cluster."""
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: now_s[0])
    master = Bare([], **settings)
    try:
        for _ in range(3):
            now_s[0] += 2.0
            master.doTick()
        assert master._isLeader()
        yield master
    finally:
        master.destroy()


def commit(master: Bare, now_s: list[float], numbers: range) -> None:
    for number in numbers:
        master.add(number)
    for _ in range(3):
        now_s[0] += 0.1
        master.doTick()
    assert master.late[-1] == numbers[-1]


def compact(master: Bare, now_s: list[float]) -> None:
    master.forceLogCompaction()
    for _ in range(3):
        now_s[0] += 0.1
        master.doTick()


def test_the_journal_is_never_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library syncs neither entries nor votes to disk."""
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(os, "fdatasync", synced.append, raising=False)
    raft_log = FileJournal(str(tmp_path / "journal"))
    monkeypatch.setattr(raft_log, "flush", lambda: synced.append(0))
    raft_log.add(b"command", 1, 1)
    raft_log.setCurrentTerm(2, "m2")
    raft_log.onOneSecondTimer()
    assert synced == []
    raft_log._destroy()


def test_the_journal_has_no_checksums(tmp_path: Path) -> None:
    """A corrupted entry is read back as a different command."""
    path = tmp_path / "journal"
    raft_log = FileJournal(str(path))
    raft_log.add(b"give 1", 1, 1)
    raft_log._destroy()
    path.write_bytes(path.read_bytes().replace(b"give 1", b"give 9"))
    raft_log = FileJournal(str(path))
    assert raft_log[0] == (b"give 9", 1, 1)
    raft_log._destroy()


def test_a_kill_in_the_middle_of_a_compaction_loses_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compaction rewrites the remaining entries in place, so a kill loses those not yet rewritten."""
    path = tmp_path / "journal"
    raft_log = FileJournal(str(path))
    for index in range(1, 51):
        raft_log.add(b"command", index, 1)
    real_add = raft_log.add
    written: list[object] = []

    def add(*entry: Any) -> None:
        if len(written) == 3:
            raise KeyboardInterrupt
        written.append(entry)
        real_add(*entry)

    monkeypatch.setattr(raft_log, "add", add)
    with pytest.raises(KeyboardInterrupt):
        raft_log.deleteEntriesTo(10)
    raft_log._destroy()
    raft_log = FileJournal(str(path))
    assert len(raft_log) == 3, "of 40 that were to stay"
    raft_log._destroy()


def test_an_append_that_overlaps_truncates_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated, shorter append removes acknowledged entries even though nothing conflicts."""
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: 0.0)
    leader = Node("m2")
    follower = Bare([leader, Node("m3")])
    entries = [(b"\x01", index, 1) for index in range(2, 7)]
    append = {"type": "append_entries", "term": 1, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0}
    follower._SyncObj__onMessageReceived(leader, append | {"entries": entries})
    assert follower._getRaftLogSize() == 6
    follower._SyncObj__onMessageReceived(leader, append | {"entries": entries[:1]})
    assert follower._getRaftLogSize() == 2
    follower.destroy()


def test_failing_command_is_retried_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """One failing command blocks the cluster: no later command is applied."""
    now_s = [1_000.0]
    with alone(monkeypatch, now_s) as master:
        master.fail()
        master.add(1)
        master.doTick()
        for _ in range(5):
            now_s[0] += 0.1
            with pytest.raises(RuntimeError, match="a bad command"):
                master.doTick()
        assert master.late == []


def test_a_snapshot_that_does_not_load_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library logs the error and continues with an empty state."""
    now_s = [1_000.0]
    path = tmp_path / "dump"
    with alone(monkeypatch, now_s, fullDumpFile=str(path), useFork=False) as master:
        commit(master, now_s, range(10))
        compact(master, now_s)
    path.write_bytes(path.read_bytes()[:-20])
    with alone(monkeypatch, now_s, fullDumpFile=str(path), useFork=False) as master:
        assert master.late == []


def test_attributes_made_early_are_left_out_of_snapshots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Attributes set before `super().__init__()` are silently lost on restart."""
    now_s = [1_000.0]
    path = str(tmp_path / "dump")
    with alone(monkeypatch, now_s, fullDumpFile=path, useFork=False) as master:
        commit(master, now_s, range(10))
        compact(master, now_s)
    with alone(monkeypatch, now_s, fullDumpFile=path, useFork=False) as master:
        assert master.late[:9] == list(range(9))
        assert 0 not in master.early


def test_a_journal_without_a_snapshot_file_loses_what_is_compacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compaction deletes entries from disk while the snapshot exists only in memory."""
    now_s = [1_000.0]
    path = str(tmp_path / "journal")
    with alone(monkeypatch, now_s, journalFile=path) as master:
        commit(master, now_s, range(100))
        compact(master, now_s)
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: now_s[0])
    again = Bare([], journalFile=path)
    for _ in range(5):
        now_s[0] += 1.0
        again.doTick()
    assert 50 not in again.late
    again.destroy()


def test_snapshots_fork_by_default() -> None:
    """Forking under gRPC hangs, so the engine disables it."""
    assert SyncObjConf().useFork


SPRUNG: list[str] = []


def spring(where: str) -> None:
    SPRUNG.append(where)


class Trap:
    """Records that it was unpickled."""

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return (spring, ("here",))


def test_a_peer_is_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library unpickles a multi-part entry from a peer; frames.py rejects such messages."""
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: 0.0)
    peer = Node("m2")
    master = Bare([peer])
    message = {"type": "append_entries", "term": 1, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0}
    part = message | {"transmission": "start", "data": pickle.dumps(Trap())}
    master._SyncObj__onMessageReceived(peer, part)
    with pytest.raises(TypeError):
        master._SyncObj__onMessageReceived(peer, message | {"transmission": "finish", "data": b""})
    assert SPRUNG == ["here"]
    master.destroy()


def test_membership_changes_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second change starts before the first is committed, so two majorities need not meet; voters.py replaces it."""
    now_s = [0.0]
    with alone(monkeypatch, now_s, dynamicMembershipChange=True) as master:
        for name in ("m2", "m3"):
            master.addNodeToCluster(Node(name))
        committed = master.raftCommitIndex
        master.doTick()
        assert (master.otherNodes, master.raftCommitIndex) == ({Node("m2"), Node("m3")}, committed)
