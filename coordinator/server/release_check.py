"""Keep this master out of a running cluster whose release is too old for a rolling upgrade.

The new master stops, and not the old ones, so the cluster keeps serving and its operator can go back.
"""

from __future__ import annotations

import asyncio

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cluster_version import CLUSTER_VERSION_MIN, release_problem
from coordinator.common.model.errors import CoordinatorError, UpgradeRequired
from coordinator.common.tls.credentials import Credentials
from coordinator.server.rpc.context import MasterContext
from coordinator.server.rpc.forward import MasterChannels

POLL_S = 0.5


async def check_running_masters(config: ClusterConfig, self_id: str, credentials: Credentials | None) -> None:
    """Raise UpgradeRequired if another master answers and is too old. Call this before opening the data."""
    # The daemon's own channels would stay in their backoff after failing to reach a master that is about to start.
    channels = MasterChannels(lambda: config, credentials)
    try:
        await _check_others(config, self_id, channels)
    finally:
        await channels.close()


async def check_later_masters(master: MasterContext, channels: MasterChannels) -> None:
    """Raise UpgradeRequired if a master that is too old has started after this one. Checks once there is a leader."""
    while True:
        await asyncio.sleep(POLL_S)
        if master.raft.state.cluster_version >= CLUSTER_VERSION_MIN:
            return
        if master.leader_id:
            await _check_others(master.config, master.self_id, channels)


async def _check_others(config: ClusterConfig, self_id: str, channels: MasterChannels) -> None:
    others = [other.id for other in config.masters if other.id != self_id]
    for problem in await asyncio.gather(*(_find_problem(other, channels) for other in others)):
        if problem:
            raise UpgradeRequired(problem)


async def _find_problem(master_id: str, channels: MasterChannels) -> str:
    try:
        report = await channels.get_master(master_id)
    except CoordinatorError:
        return ""
    return release_problem(f"master {master_id}", report.version)
