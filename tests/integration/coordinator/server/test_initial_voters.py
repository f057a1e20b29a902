"""Bootstrap with an initial master that sees its peers too late to become a voter by itself. Runs in one process."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.model.errors import NoLeader
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.voter_identity import VoterIdentity
from coordinator.local.local_cluster import make_config
from coordinator.server.daemon import MasterDaemon
from tests.support.waiting import WAIT_S


def late(monkeypatch: pytest.MonkeyPatch, *late_ids: str) -> None:
    """Prevent these masters from bootstrapping, as if they saw their peers only after one of them had a log."""
    real = VoterIdentity._can_bootstrap

    def can_bootstrap(self: VoterIdentity, consensus: Consensus) -> bool:
        return self._transport.self_id not in late_ids and real(self, consensus)

    monkeypatch.setattr(VoterIdentity, "_can_bootstrap", can_bootstrap)


async def role_becomes(master: MasterDaemon, *roles: str) -> None:
    """Wait until the master has one of the roles."""
    async with asyncio.timeout(WAIT_S):
        while master._raft.status().role not in roles:  # noqa: ASYNC110 - no event says it
            await asyncio.sleep(0.02)


async def test_the_leader_admits_a_late_initial_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The late master becomes a voter with its existing disk and no operator action, so a failover then succeeds."""
    late(monkeypatch, "m3")
    made = make_config(masters=3, workers=0)
    plain_text = SecuritySettings(mode="plaintext")
    config = ClusterConfig(name=made.name, data_directory=str(tmp_path), masters=made.masters, security=plain_text)
    masters = {id: MasterDaemon(config, id) for id in ("m1", "m2", "m3")}
    try:
        for master in masters.values():
            await master.start()
        await role_becomes(masters["m3"], "follower")
        state = masters["m3"]._raft.state
        assert set(state.masters) == {"m3"}
        assert [event.subject for event in state.events.values() if event.kind == "master"] == ["m3"]
        leader = next(id for id, master in masters.items() if master._raft.is_leader)
        await masters.pop(leader).stop()
        async with asyncio.timeout(WAIT_S):
            while not any(master._raft.is_leader for master in masters.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    finally:
        for master in masters.values():
            await master.stop()


async def test_a_new_cluster_reports_missing_masters(tmp_path: Path) -> None:
    """Two of three masters are a majority but cannot bootstrap. The error names the missing master."""
    made = make_config(masters=3, workers=0)
    plain_text = SecuritySettings(mode="plaintext")
    config = ClusterConfig(name=made.name, data_directory=str(tmp_path), masters=made.masters, security=plain_text)
    masters = [MasterDaemon(config, id) for id in ("m1", "m2")]
    try:
        for master in masters:
            await master.start()
        async with asyncio.timeout(WAIT_S):
            while masters[0]._raft.missing_initial_peers != ["m3"]:  # noqa: ASYNC110 - no event says it
                await asyncio.sleep(0.02)
        with pytest.raises(NoLeader, match="bootstrap requires all masters, and m3 cannot be reached"):
            await masters[0]._master.wait_for_leader(0.0)
    finally:
        for master in masters:
            await master.stop()
