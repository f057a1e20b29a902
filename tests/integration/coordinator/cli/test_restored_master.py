"""A master that starts from a restored directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordinator.common.config.settings import MasterSettings, RaftSettings
from coordinator.common.model import SystemClock
from coordinator.common.model.errors import ConfigError
from coordinator.core.machine.backup import restored_state
from coordinator.core.raft import RaftNode
from coordinator.core.raft.storage.restore import restore_data_directory
from tests.unit.coordinator.cli.test_backup import some_backup


async def test_master_refuses_a_different_set_of_masters(tmp_path: Path) -> None:
    """A disk of a three-master cluster refuses a single-master configuration, in which it would elect itself."""
    masters = tuple(MasterSettings(id, "127.0.0.1:1", "127.0.0.1:0", "127.0.0.1:2") for id in ("m1", "m2", "m3"))
    state = restored_state(some_backup(), "c2")
    restore_data_directory(tmp_path / "m1", "local/m1", ["m3", "m1", "m2"], state, 1_000_007)

    def node(*masters: MasterSettings) -> RaftNode:
        settings, clock = RaftSettings(), SystemClock()
        return RaftNode(
            self_id="m1",
            masters=masters,
            cluster_name="local",
            directory=tmp_path / "m1",
            settings=settings,
            clock=clock,
        )

    alone, whole = node(masters[0]), node(*masters)
    with pytest.raises(
        ConfigError,
        match=r"^the configuration's masters are m1, but .*/m1 belongs .* of m1, m2, m3; .*restore the list",
    ):
        await alone.start()
    await whole.start()
    await whole.stop()
