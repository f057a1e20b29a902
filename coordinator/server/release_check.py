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
    others = [other.id for other in config.masters if other.id != self_id]
    try:
        problems = await asyncio.gather(*(_find_problem(other, channels) for other in others))
    finally:
        await channels.close()
    for problem in problems:
        if problem:
            raise UpgradeRequired(problem)


async def check_leaders(master: MasterContext, channels: MasterChannels) -> None:
    """Raise UpgradeRequired if a master that is too old leads. It may have started after this one."""
    while True:
        await asyncio.sleep(POLL_S)
        if master.raft.state.cluster_version >= CLUSTER_VERSION_MIN:
            return
        if master.leader_id in ("", master.self_id):
            continue
        if problem := await _find_problem(master.leader_id, channels):
            raise UpgradeRequired(problem)


async def _find_problem(master_id: str, channels: MasterChannels) -> str:
    try:
        report = await channels.get_master(master_id)
    except CoordinatorError:
        return ""
    return release_problem(f"master {master_id}", report.version)
