"""Raise the cluster version when a rolling upgrade completes.

Invariant: the leader proposes a version only after every configured master reported support for it in the same round
of calls, and every registered worker in its Hello. A majority of the masters is not enough, because an unreachable one
may come back with the old software. A worker that is down does not count: it is refused if it comes back too old.

A majority of the masters is enough for CLUSTER_VERSION_MIN, because a master that lacks it may not run beside this one.
Such a master exits when it finds that version in the log, and the majority serves on.

A new cluster has no upgrade to wait for, so it starts at its first leader's version.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from coordinator.api.v1 import command_pb2
from coordinator.common.model.cluster_version import CLUSTER_VERSION_MIN
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.machine.machine import supported_version
from coordinator.server.rpc.context import MasterContext
from coordinator.server.rpc.forward import MasterChannels

POLL_S = 0.5

_log = logging.getLogger(__name__)


async def raise_cluster_version(
    master: MasterContext, channels: MasterChannels, worker_versions: Callable[[], Mapping[str, int]]
) -> None:
    """Poll the other daemons' versions until the cluster is at this software's. Runs on the leader."""
    is_new = not master.raft.state.cluster_id
    while master.raft.state.cluster_version < supported_version():
        try:
            version = supported_version()
            if not is_new:
                master_versions = [version, *await _read_master_versions(master, channels)]
                version = choose_version(master_versions, worker_versions().values())
            if version > master.raft.state.cluster_version:
                operation = command_pb2.SetClusterVersion(version=version)
                await master.raft.propose(command_pb2.Command(cause="upgrade", set_cluster_version=operation))
        except CoordinatorError as error:
            _log.debug("cannot raise the cluster version yet: %s", error)
        await asyncio.sleep(POLL_S)


def choose_version(master_versions: Sequence[int], worker_versions: Iterable[int]) -> int:
    """Return the version that the cluster can have, from the highest that each daemon supports.

    Args:
        master_versions: One for each configured master, and 0 for one that has not answered.
    """
    common_version = min([*master_versions, *worker_versions])
    supporters = sum(version >= CLUSTER_VERSION_MIN for version in master_versions)
    if supporters > len(master_versions) / 2:
        return max(common_version, CLUSTER_VERSION_MIN)
    return common_version


async def _read_master_versions(master: MasterContext, channels: MasterChannels) -> list[int]:
    others = [other.id for other in master.config.masters if other.id != master.self_id]
    return await asyncio.gather(*(_read_master_version(other, channels) for other in others))


async def _read_master_version(master_id: str, channels: MasterChannels) -> int:
    try:
        report = await channels.get_master(master_id)
    except CoordinatorError as error:
        _log.debug("cannot read the version of master %s: %s", master_id, error)
        return 0
    return report.cluster_version_max
