"""When a shard that is being loaded from a backup opens to clients."""

from __future__ import annotations

import pytest

from coordinator.api.v1.command_pb2 import FinishRestore, RecoverShard
from coordinator.api.v1.types_pb2 import ShardCopy
from tests.support.drivers.machine import MachineDriver


def recover(driver: MachineDriver, *copies: ShardCopy, backup_id: str = "") -> None:
    """Recover shard 1 on worker a."""
    epoch = driver.shard(1).epoch
    driver.accept(
        recover_shard=RecoverShard(shard_id=1, expected_epoch=epoch, node_id="a", copies=copies, backup_id=backup_id)
    )
    driver.form(1)


@pytest.fixture
def driver() -> MachineDriver:
    """Return a cluster whose shard 1 waits for backup b1."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.add_worker("a")
    driver.assign(1, "a")
    recover(driver, backup_id="b1")
    return driver


def test_only_an_undisturbed_load_of_the_right_backup_opens_the_shard(driver: MachineDriver) -> None:
    """A loader cannot open a shard that was emptied again after it started."""
    before = driver.shard(1).epoch
    recover(driver, backup_id="b1")
    epoch = driver.shard(1).epoch
    driver.refuse(finish_restore=FinishRestore(shard_id=1, backup_id="b1", start_epoch=before))
    driver.refuse(finish_restore=FinishRestore(shard_id=1, backup_id="b2", start_epoch=epoch))
    for _ in range(2):
        driver.accept(finish_restore=FinishRestore(shard_id=1, backup_id="b1", start_epoch=epoch))
        assert (driver.shard(1).restoring_from, driver.shard(1).epoch) == ("", epoch + 1)


def test_recovery_from_a_copy_ends_the_restore_unless_the_copy_is_partly_loaded(driver: MachineDriver) -> None:
    """A partial load stays closed, and a copy from before the restore cannot be overwritten by a load."""
    recover(driver, ShardCopy(shard_id=1, last_sequence=driver.shard(1).base_sequence + 5))
    assert driver.shard(1).restoring_from == "b1"
    recover(driver, ShardCopy(shard_id=1, last_sequence=5))
    assert driver.shard(1).restoring_from == ""
