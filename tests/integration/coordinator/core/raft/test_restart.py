"""Masters that start with a long log to apply or with a corrupt snapshot."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.core.raft import RaftNode
from coordinator.core.raft.protocol import engine
from tests.support.raft.cluster import cluster, until
from tests.support.raft.snapshots import force_snapshot

WRITES = 50


async def write(leader: RaftNode) -> None:
    """Propose commands that reach the log even if the state machine refuses them."""
    for number in range(WRITES):
        barrier = command_pb2.Barrier()
        await leader.propose(command_pb2.Command(cause="test", request_id=f"{number}", barrier=barrier))


async def test_log_is_applied_incrementally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restarted masters that apply one entry per step still elect a leader with the full state."""
    monkeypatch.setattr(engine, "APPLY_S", 0.0)
    async with cluster(tmp_path) as masters:
        await write(await masters.leader())
        applied = (await masters.leader()).status().applied_index
        await masters.stop()
        await masters.start()
        leader = await masters.leader()
        await leader.barrier()
        assert leader.status().applied_index > applied
        await masters.agree()


async def test_corrupt_snapshot_is_rewritten_without_new_entries(tmp_path: Path) -> None:
    """A leader with a corrupt snapshot rewrites it for a master with an empty disk, even without new entries."""
    async with cluster(tmp_path) as masters:
        leader, follower = await masters.leader(), (await masters.followers())[0].self_id
        await write(leader)
        force_snapshot(leader)
        path = tmp_path / leader.self_id / "snapshot"
        await until(path.exists)
        await masters.stop(follower)
        shutil.rmtree(tmp_path / follower)
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
        await masters.start(follower)
        await masters.agree()
