"""Raise the cluster version when a rolling upgrade completes.

Invariant: the leader proposes a version only after every configured master reported support for it in the same round
of calls. A majority is not enough, because an unreachable master may come back with the old software.
"""

from __future__ import annotations

import asyncio
import logging

from coordinator.api.v1 import command_pb2
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.machine.machine import supported_version
from coordinator.server.rpc.context import MasterContext
from coordinator.server.rpc.forward import MasterChannels

POLL_S = 0.5

_log = logging.getLogger(__name__)


async def raise_cluster_version(master: MasterContext, channels: MasterChannels) -> None:
    """Poll the other masters until the cluster is at this software's version. Runs on the leader."""
    while master.raft.state.cluster_version < supported_version():
        others = [other.id for other in master.config.masters if other.id != master.self_id]
        try:
            reports = await asyncio.gather(*map(channels.get_master, others))
            version = min([supported_version(), *(report.cluster_version_max for report in reports)])
            if version > master.raft.state.cluster_version:
                operation = command_pb2.SetClusterVersion(version=version)
                await master.raft.propose(command_pb2.Command(cause="upgrade", set_cluster_version=operation))
        except CoordinatorError as error:
            _log.debug("cannot raise the cluster version yet: %s", error)
        await asyncio.sleep(POLL_S)
