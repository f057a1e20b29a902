"""File permissions, renames and clocks."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator.api.v1.access_pb2 import AuditRecord
from coordinator.common.model.clock import monotonic_s
from coordinator.common.runtime.files import make_private_directory, write_durably
from coordinator.common.runtime.windows import acl
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import ca_files, create_ca
from tests.unit.coordinator.core.raft.test_snapshot import LateExecutor, make_store, snapshot_at, write
from worker_agent.base.process import watchdog_main

pytestmark = pytest.mark.windows

EVERYONE = "S-1-1-0"


def test_keys_are_private_in_a_public_directory(tmp_path: Path) -> None:
    """Only the certificate inherits the directory's access."""
    acl.grant(tmp_path, EVERYONE, acl.READ_AND_EXECUTE)
    create_ca(tmp_path, "test", datetime.now(UTC))
    write_durably(tmp_path / "secret", b"")
    assert [path for path in tmp_path.iterdir() if not acl.is_private(path)] == [ca_files(tmp_path)[0]]


def test_a_public_data_directory_becomes_private(tmp_path: Path) -> None:
    """Existing access for other users is removed."""
    (data := tmp_path / "data").mkdir()
    acl.grant(data, EVERYONE, acl.READ_AND_EXECUTE)
    assert not acl.is_private(data)
    make_private_directory(data)
    assert acl.is_private(data)


def test_virtual_accounts_are_known_before_their_service_exists() -> None:
    """The computed SID equals the well-known one."""
    expected = "S-1-5-80-956008885-3418522649-1831038044-1853292631-2271478464"
    assert acl.lookup(r"NT SERVICE\TrustedInstaller") == expected


def test_a_rename_waits_for_a_reader(tmp_path: Path) -> None:
    """A brief reader delays the write. A lasting one fails it, and the old content remains."""
    write_durably(path := tmp_path / "file", b"old")
    with path.open("rb") as reader:
        with pytest.raises(PermissionError):
            write_durably(path, b"new")
        assert path.read_bytes() == b"old"
        threading.Timer(0.2, reader.close).start()
        write_durably(path, b"new")
    assert path.read_bytes() == b"new"


def test_snapshots_rotate_during_a_transfer(tmp_path: Path) -> None:
    """A follower that has received only the first chunk does not block the next snapshots."""
    store = make_store(tmp_path, executor := LateExecutor())
    for index in (10, 20, 30):
        write(store, snapshot_at(index))
        executor.run()
        store.checkSerializing()
        assert store.stats.index == index
        assert store.getTransmissionData(f"follower {index}") is None
        executor.run()
        assert store.getTransmissionData(f"follower {index}")
    store.close()


async def test_an_open_viewer_does_not_erase_old_audit_files(tmp_path: Path) -> None:
    """Rotation fails at each record, and the older files remain."""
    for age in (1, 2):
        (tmp_path / f"changes.{age}.jsonl").write_bytes(b'{"action": "old"}\n')
    (current := tmp_path / "changes.jsonl").write_bytes(b" " * audit.FILE_BYTES_MAX)
    log = audit.AuditLog(tmp_path, "m1")
    log.open()
    with current.open("rb"):
        for count in range(1, 4):
            log.add(AuditRecord(action="new"))
            assert [each.action for each in await log.read(10)] == ["old"] * 2 + ["new"] * count
    await log.close()


def test_the_lease_clock_is_precise_and_shared_with_the_watchdog() -> None:
    """Consecutive readings differ, unlike those of a clock that ticks every 15.6 ms."""
    assert len({monotonic_s() for _ in range(1_000)}) > 100
    assert monotonic_s() <= watchdog_main.now_s() <= monotonic_s()
