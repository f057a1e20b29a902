"""Snapshots and backups whose checksums match, but whose content this release cannot use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import snapshot_pb2
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import CorruptData, UpgradeRequired
from coordinator.core.machine.backup import decode_backup, encode_backup
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from tests.unit.coordinator.core.machine.test_shards import cluster


def test_a_snapshot_of_a_later_cluster_version_stops_the_master() -> None:
    with pytest.raises(UpgradeRequired):
        decode_snapshot(encode_snapshot(replace(cluster().state, cluster_version=CLUSTER_VERSION + 1)))


def test_a_snapshot_with_an_unknown_value_is_refused() -> None:
    message = snapshot_pb2.Snapshot.FromString(encode_snapshot(cluster().state))
    message.nodes[0].state = 99  # type: ignore[assignment]
    with pytest.raises(CorruptData, match="does not know"):
        decode_snapshot(message.SerializeToString())


def test_a_backup_names_its_file_if_the_state_is_unreadable() -> None:
    data = encode_backup(snapshot_pb2.BackupHeader(), cluster().state, encode=lambda _: b"\xff")
    with pytest.raises(CorruptData, match=r"^monday: the snapshot cannot be decoded"):
        decode_backup(data, "monday")


def test_a_backup_with_the_header_of_another_state_is_refused() -> None:
    state = cluster().state
    data = encode_backup(snapshot_pb2.BackupHeader(), state, encode=lambda _: encode_snapshot(replace(state, index=1)))
    with pytest.raises(CorruptData, match="does not match the state"):
        decode_backup(data, "monday")


def test_a_backup_with_an_unreadable_header_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(snapshot_pb2.BackupHeader, "SerializeToString", lambda *_, **__: b"\xff")
        data = encode_backup(snapshot_pb2.BackupHeader(), cluster().state)
    with pytest.raises(CorruptData, match="header cannot be read"):
        decode_backup(data, "monday")
