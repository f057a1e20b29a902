"""The load of a backup's user state sends several batches at once, and opens a shard only when all are stored."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordinator.api.records import Shard
from coordinator.api.v1.state_pb2 import UserItems
from coordinator.cli.backup.file import BackupFile, FullBackupWriter, read_backup
from coordinator.cli.backup.load import BATCHES_IN_FLIGHT, load_user_state
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import CoordinatorError, OutcomeUnknown
from coordinator.core.machine.backup import encode_backup
from coordinator.core.machine.state import State
from tests.support.waiting import WAIT_S
from tests.unit.coordinator.cli.test_backup import HEADER
from tests.unit.coordinator.cli.test_backup_file import export

USERS = sorted((f"user-{number}" for number in range(3 * BATCHES_IN_FLIGHT)), key=key_hash)


@pytest.fixture
def backup(tmp_path: Path) -> BackupFile:
    """A backup of one shard, with a batch for each user."""
    with (tmp_path / "backup").open("wb") as file:
        FullBackupWriter(file, encode_backup(HEADER, State(cluster_id="c1"))).add_section(export(USERS, HASH_SPACE))
    return read_backup(tmp_path / "backup")


@pytest.fixture
def client(backup: BackupFile) -> Mock:
    """A client of a cluster whose only shard waits for the backup."""
    client = Mock()
    client.shards.list.return_value.shards = [Shard(id=1, restoring_from=backup.id)]
    return client


def test_batches_do_not_wait_for_each_other(client: Mock, backup: BackupFile) -> None:
    all_sent = threading.Barrier(BATCHES_IN_FLIGHT, timeout=WAIT_S)
    stored: list[str] = []
    stored_when_opened: list[str] = []

    def import_users(shard: Shard, users: Sequence[UserItems], timeout_s: float) -> None:
        for page in users:
            all_sent.wait()
            stored.append(page.user)

    client.internal.import_users = import_users
    client.shards.finish_restore = lambda shard: stored_when_opened.extend(stored)
    assert load_user_state(client, backup) == (1, len(USERS))
    assert sorted(stored_when_opened, key=key_hash) == USERS


@pytest.mark.parametrize("lost_user", [USERS[0], USERS[-1]], ids=["first", "last"])
def test_a_shard_stays_closed_if_any_batch_fails(client: Mock, backup: BackupFile, lost_user: str) -> None:
    def import_users(shard: Shard, users: Sequence[UserItems], timeout_s: float) -> None:
        if any(page.user == lost_user for page in users):
            raise OutcomeUnknown("the worker is gone")

    client.internal.import_users = import_users
    with pytest.raises(CoordinatorError, match=r"cannot load shard 1 \(the worker is gone"):
        load_user_state(client, backup)
    client.shards.finish_restore.assert_not_called()
