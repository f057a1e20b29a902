"""A kill followed by a power cut, which random seeds rarely time closely enough."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from coordinator.common.model import HASH_SPACE
from tests.sim.cluster.disk import Disk, install_disks
from tests.sim.raft.disk import Ended
from worker_agent.cluster.storage.store import ShardStore, create_store


@pytest.mark.parametrize("seed", range(8))
def test_the_position_after_a_kill_is_durable(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that was written but not synced is visible after a restart, so it must survive a power cut."""
    disk, path = Disk(tmp_path, random.Random(seed)), tmp_path / "1.sqlite"
    install_disks(monkeypatch, lambda: disk)
    store = create_store(path, 1, 0, HASH_SPACE)
    disk.syncs_left = 0
    with pytest.raises(Ended):
        store.see_epoch(5)
    disk.syncs_left = None
    disk.close_files()
    assert ShardStore(path).position().epoch_seen == 5

    disk.close_files()
    disk.lose_power()
    try:
        assert ShardStore(path).position().epoch_seen == 5
    finally:
        disk.close_files()
