"""Raft with files, messages and callers that no healthy cluster produces."""

from __future__ import annotations

import asyncio
import zlib
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from pysyncobj.node import Node

from coordinator.common.config.settings import RaftSettings
from coordinator.common.model.errors import ConfigError, CorruptData, InvalidRequest, Refused
from coordinator.core.raft import ApplyFailed
from coordinator.core.raft.interface import Listeners
from coordinator.core.raft.protocol import engine
from coordinator.core.raft.protocol.append_rules import adjust_append
from coordinator.core.raft.protocol.entry import COMMAND_BYTES_MAX, NO_OP
from coordinator.core.raft.protocol.leader_transfer import transfer_leadership
from coordinator.core.raft.protocol.proposals import check_size
from coordinator.core.raft.protocol.voters import VoterStatus
from coordinator.core.raft.stats import RECENT_S, RECENT_SYNCS, DurationHistogram, RecentSyncs
from coordinator.core.raft.storage import log, snapshot
from coordinator.core.raft.storage.files import PREVIOUS_NAME, SNAPSHOT_NAME
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.storage.recovery import recover_state
from coordinator.core.raft.storage.segment import RECORD_HEADER, Segment, has_later_record, segment_name
from coordinator.core.raft.storage.snapshot import encode_file
from coordinator.core.raft.storage.vote import VOTE_NAME
from coordinator.core.raft.transport.address import parse_address
from coordinator.core.raft.transport.frames import ProtocolViolation
from tests.support.raft.machine import MACHINE
from tests.support.raft.network import InlineExecutor, network
from tests.unit.coordinator.core.raft.test_log import entries, fill, open_journal
from tests.unit.coordinator.core.raft.test_snapshot import LateExecutor, make_store, snapshot_at


def record(index: int, payload: bytes = b"\x00command") -> bytes:
    """Return a log record with a valid checksum."""
    checked = RECORD_HEADER.pack(0, len(payload), index, 1)[4:] + payload
    return zlib.crc32(checked).to_bytes(4, "big") + checked


# Files


def test_a_segment_that_a_crash_left_empty_is_removed(tmp_path: Path) -> None:
    fill(tmp_path, 20)
    unfinished = tmp_path / segment_name(21)
    unfinished.touch()
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == list(entries(1, 20))
    assert not unfinished.exists()


def test_an_empty_segment_before_others_is_corruption(tmp_path: Path) -> None:
    fill(tmp_path, 20)[0].write_bytes(b"")
    with pytest.raises(CorruptData, match="truncated header"):
        open_journal(tmp_path)


def test_an_intact_record_in_the_wrong_place_is_corruption(tmp_path: Path) -> None:
    with fill(tmp_path, 20)[-1].open("ab") as segment:
        segment.write(record(30))
    with pytest.raises(CorruptData, match="found entry 30, expected 21"):
        open_journal(tmp_path)


def test_only_a_whole_record_proves_that_the_log_went_on(tmp_path: Path) -> None:
    """The payload of a torn record may contain the next index by chance."""
    segment = Segment(tmp_path / segment_name(1), 1)
    torn = bytes(segment.size_bytes) + record(1)[: RECORD_HEADER.size] + b"\xff" * 8
    next_index = (2).to_bytes(8, "big")
    assert not has_later_record(segment, torn + next_index)
    assert not has_later_record(segment, torn + next_index + b"\xff" * 40)
    assert has_later_record(segment, torn + next_index + b"\xff" * 40 + record(2))


def test_a_conflict_at_the_start_of_a_segment_leaves_the_previous_one_whole(tmp_path: Path) -> None:
    """The truncation removes whole segments only."""
    second_segment = fill(tmp_path, 20)[1]
    index = int(second_segment.stem.removeprefix("journal-"))
    replacement = next(entries(index, index, term=2))
    with closing(open_journal(tmp_path)) as raft_log:
        raft_log.add(*replacement)
    with closing(open_journal(tmp_path)) as raft_log:
        assert raft_log[:] == [*entries(1, index - 1), replacement]


def test_a_failed_sync_is_not_retried_to_mark_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel may have dropped the pages, so a retry would mark lost entries as durable."""
    with closing(open_journal(tmp_path)) as raft_log, monkeypatch.context() as patch:
        raft_log.add(*next(entries(1, 1)))
        fdatasync = Mock(side_effect=[OSError("I/O error"), None])
        patch.setattr(log, "_fdatasync", fdatasync)
        with pytest.raises(OSError, match="I/O error"):
            raft_log.sync()
        raft_log.mark()
        assert fdatasync.call_count == 1


def test_no_state_is_recovered_without_the_start_of_the_log(tmp_path: Path) -> None:
    fill(tmp_path, 20)[0].unlink()
    with pytest.raises(CorruptData, match="no snapshot before it"):
        recover_state(tmp_path)


def test_state_is_recovered_from_a_log_without_a_snapshot(tmp_path: Path) -> None:
    """A young cluster has written no snapshot yet."""
    with network(tmp_path) as net:
        leader = net.elect()
        term = net.masters[leader].term
    recovered = recover_state(tmp_path / leader)
    assert (recovered.master_id, recovered.term) == (leader, term)


def test_no_state_is_recovered_with_a_corrupt_vote_file(tmp_path: Path) -> None:
    fill(tmp_path, 1)
    (tmp_path / VOTE_NAME).write_text("{}")
    with pytest.raises(CorruptData, match="corrupt vote file"):
        recover_state(tmp_path)


def test_a_corrupt_previous_snapshot_is_deleted(tmp_path: Path) -> None:
    (tmp_path / SNAPSHOT_NAME).write_bytes(encode_file(snapshot_at(5), MACHINE.encode))
    (tmp_path / PREVIOUS_NAME).write_bytes(b"rot")
    assert make_store(tmp_path, InlineExecutor()).load(lambda *_: True) == snapshot_at(5)
    assert not (tmp_path / PREVIOUS_NAME).exists()


def test_a_snapshot_without_its_entries_is_corruption() -> None:
    empty = snapshot._HEADER.pack(snapshot._MAGIC, snapshot._VERSION, 0, zlib.crc32(b""))
    with pytest.raises(CorruptData, match="truncated log entries"):
        snapshot.decode_file(empty, "snapshot")


def test_a_voter_keeps_its_first_masters_when_the_configuration_follows_a_change(tmp_path: Path) -> None:
    identity = DiskIdentity(tmp_path)
    identity.set_masters(["m1", "m2", "m3"])
    identity.become_voter(1)
    identity.set_masters(["m1", "m2", "m4"], have_changed=True)
    assert identity.masters == ["m1", "m2", "m3"]


def test_a_large_log_is_compacted_before_it_has_many_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with network(tmp_path) as net:
        leader = net.elect()
        for number in range(5):
            net.commit(leader, f"entry {number}")
        assert not list(tmp_path.rglob(SNAPSHOT_NAME))
        monkeypatch.setattr(engine, "LOG_BYTES_MAX", 10)
        net.run(lambda: list(tmp_path.rglob(SNAPSHOT_NAME)))


# Messages and entries


def test_entries_with_a_gap_are_a_protocol_violation(tmp_path: Path) -> None:
    message = {"term": 1, "prevLogIdx": 1, "entries": [(NO_OP, 3, 1)]}
    with closing(open_journal(tmp_path)) as raft_log, pytest.raises(ProtocolViolation, match="expected 2"):
        adjust_append(message, raft_log, commit_index=1, leader_id="m2")


def test_an_entry_of_an_unknown_type_is_neither_forwarded_nor_applied(tmp_path: Path) -> None:
    with network(tmp_path) as net:
        leader = net.masters[net.elect()]
        assert leader.admit(b"\x7f", is_forwarded=True) is None
        with pytest.raises(ApplyFailed, match="invalid entry"):
            leader.apply(b"\x7f")


def test_a_master_whose_disk_does_not_vote_takes_no_leadership(tmp_path: Path) -> None:
    with network(tmp_path) as net:
        leader = net.elect()
        name = next(each for each in net.ids if each != leader)
        net.stop(name)
        learner = net.start(name, VoterStatus(net.ids, "new disk", is_voter=False))
        net.run(lambda: learner.leader_id == leader)
        term = learner.term
        learner.receive(Node(leader), {"type": "timeout_now", "term": term})
        net.turn()
        assert (learner.term, net.leader()) == (term, leader)


def test_a_leader_of_five_has_no_lease_from_one_follower(tmp_path: Path) -> None:
    """A new leader needs acknowledgements from two followers, which make a majority with itself."""
    with network(tmp_path, ids=("m1", "m2", "m3", "m4", "m5")) as net:
        name = net.elect()
        leader = net.masters[name]
        assert leader.has_lease
        acknowledged = leader.elections._acked_sent_us
        for follower in list(acknowledged)[1:]:
            del acknowledged[follower]
        assert not leader.has_lease


def test_a_snapshot_is_installed_although_its_sender_is_gone(tmp_path: Path) -> None:
    """An election begins between the last chunk and the installation, so there is no leader to answer."""
    with network(tmp_path, settings=RaftSettings(snapshot_entries=20)) as net:
        leader = net.elect()
        name = next(each for each in net.ids if each != leader)
        net.stop(name)
        for number in range(50):
            net.commit(leader, f"entry {number}")
        follower = net.start(name)
        late = LateExecutor()
        follower._snapshots._executor = late
        net.run(lambda: follower._snapshots.is_checking)
        late.run()
        follower._snapshots._executor = InlineExecutor()
        follower._engine.become_follower(follower.term + 1)
        follower.step()
        assert follower.applied_index >= 20
        assert follower.leader_id is None


def test_an_election_timer_that_is_set_during_a_tick_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A tick that may not campaign suspends the timer, and must not restore the old value over a new one."""
    with network(tmp_path) as net:
        raft_engine = net.masters["m1"]._engine
        election_at_s = raft_engine.election_at_s()
        net.now_s += 60
        monkeypatch.setattr(raft_engine, "doTick", lambda _: raft_engine.postpone_election())
        raft_engine.tick(may_campaign=False)
        assert raft_engine.election_at_s() > net.now_s > election_at_s


def test_no_snapshot_chunk_is_read_for_a_congested_follower(tmp_path: Path) -> None:
    """The chunks would only pile up in the send queue."""
    store = make_store(tmp_path, InlineExecutor())
    store.may_send = Mock(return_value=False)
    assert store.getTransmissionData(Node("m2")) is None


# Callers


def test_a_listener_that_fails_does_not_stop_the_others() -> None:
    later = Mock()
    Listeners(leadership=[Mock(side_effect=KeyError), later]).leadership_changed(True, 3)
    later.assert_called_once_with(True, 3)


def test_a_command_that_is_too_large_is_refused() -> None:
    with pytest.raises(InvalidRequest, match=f"at most {COMMAND_BYTES_MAX}"):
        check_size(COMMAND_BYTES_MAX + 1)


def test_a_peer_address_needs_a_port() -> None:
    with pytest.raises(ConfigError, match="master m1: invalid address"):
        parse_address("m1", "example.com")


def test_only_enough_recent_syncs_have_a_median() -> None:
    syncs = RecentSyncs()
    for _ in range(RECENT_SYNCS):
        assert syncs.median_ms(now_s=1.0) == 0
        syncs.observe(started_s=0.5, ended_s=1.0)
    assert syncs.median_ms(now_s=1.0) == 500
    assert syncs.median_ms(now_s=2.0 + RECENT_S) == 0


def test_the_buckets_of_a_histogram_are_cumulative() -> None:
    """Prometheus expects each bucket to include the lower ones."""
    histogram = DurationHistogram((0.1, 1.0))
    for seconds in (0.05, 0.1, 0.5, 7.0):
        histogram.observe(seconds)
    assert histogram.buckets() == [("0.1", 2), ("1.0", 3), ("+Inf", 4)]


async def test_leadership_is_not_transferred_to_a_master_with_a_wrong_clock() -> None:
    """The refusal comes before any request to that master."""
    consensus = Mock()
    consensus.elections.clock_guard.ineligible_status.return_value = Mock(offset_s=90.0)
    with pytest.raises(Refused, match="the wall clock of master m2"):
        await transfer_leadership(consensus, Mock(), "m2", RaftSettings(), asyncio.Event())
    consensus.transfer.assert_not_called()
