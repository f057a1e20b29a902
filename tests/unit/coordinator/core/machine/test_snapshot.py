"""Snapshots of the replicated state machine."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, snapshot_pb2
from coordinator.common.model.errors import CorruptData
from coordinator.core.machine import snapshot
from coordinator.core.machine.snapshot import FORMAT_VERSION, PIECE_ITEMS, _pieces, decode_snapshot, encode_snapshot
from coordinator.core.machine.validate import validate
from tests.unit.coordinator.core.machine.test_machine import BALANCE, cluster, commit, job


def test_snapshots_round_trip_byte_for_byte() -> None:
    """A state with every kind of record survives a snapshot and encodes to the same bytes again."""
    driver = cluster()
    job(driver)
    commit(driver, driver.time_ms + 5_000)
    driver.start_move(1, "a", "c", BALANCE)
    driver.run(request_id="r1", split_shard=command_pb2.SplitShard(shard_id=2))
    data = encode_snapshot(driver.state)
    restored = decode_snapshot(data)
    validate(restored)
    assert restored == driver.state
    assert encode_snapshot(restored) == data


def test_snapshots_are_made_in_small_pieces() -> None:
    """Each encoding step handles a bounded number of items, because it blocks the leader's event loop."""
    driver = cluster()
    for number in range(PIECE_ITEMS + 50):
        driver.run(request_id=f"r{number}", change_settings=command_pb2.ChangeSettings())
    pieces = list(_pieces(driver.state))
    counts = [sum(len(getattr(piece, name)) for name in ("results", "events", "shards", "nodes")) for piece in pieces]
    assert max(counts) <= PIECE_ITEMS
    assert sum(counts) > PIECE_ITEMS


def test_snapshots_are_read_in_small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Decoding works with any piece size, and truncated or invalid data raises CorruptData."""
    data = encode_snapshot(cluster().state)
    for piece_bytes in (1, 100, len(data)):
        monkeypatch.setattr(snapshot, "PIECE_BYTES", piece_bytes)
        assert encode_snapshot(decode_snapshot(data)) == data
        for corrupted in (data[:-1], data + b"\x08", data + b"\xff", b"\x0b" + data):
            with pytest.raises(CorruptData, match="cannot be decoded"):
                decode_snapshot(corrupted)


def test_a_snapshot_of_a_newer_format_is_refused() -> None:
    """A snapshot in a newer format is refused with advice instead of being partly read."""
    data = snapshot_pb2.Snapshot(format_version=FORMAT_VERSION + 1).SerializeToString()
    with pytest.raises(CorruptData, match="format version"):
        decode_snapshot(data)
    with pytest.raises(CorruptData, match="cannot be decoded"):
        decode_snapshot(b"\xff\xff\xff")
