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
        problems = await _ask([other.id for other in config.masters if other.id != self_id], channels)
    finally:
        await channels.close()
    if any(problems):
        raise UpgradeRequired(max(problems))


async def check_later_masters(master: MasterContext, channels: MasterChannels) -> None:
    """Raise UpgradeRequired if this master follows one that is too old, or needs the vote of one to lead.

    Those may have started after it. An old minority is left to exit when the cluster version rises.
    """
    while master.raft.state.cluster_version < CLUSTER_VERSION_MIN:
        if master.leader_id == master.self_id:
            problems = await _ask([each.id for each in master.config.masters if each.id != master.self_id], channels)
            upgraded = 1 + problems.count("")
            if any(problems) and upgraded <= len(master.config.masters) / 2:
                raise UpgradeRequired(max(problems))
        elif master.leader_id:
            problems = await _ask([master.leader_id], channels)
            if any(problems):
                raise UpgradeRequired(max(problems))
        await asyncio.sleep(POLL_S)


async def _ask(master_ids: list[str], channels: MasterChannels) -> list[str]:
    """Return the problem with the release of each master that answers, which is empty if there is none."""
    problems = await asyncio.gather(*(_find_problem(each, channels) for each in master_ids))
    return [problem for problem in problems if problem is not None]


async def _find_problem(master_id: str, channels: MasterChannels) -> str | None:
    try:
        report = await channels.get_master(master_id)
    except CoordinatorError:
        return None
    return release_problem(f"master {master_id}", report.version)
