"""Hand off leadership when this master's disk is much slower than the others'.

A slow follower delays nothing, because the others form a majority. A slow leader delays every command and lease, yet
sends enough heartbeats to stay leader.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.outliers import MASTER_SYNC_MS_MAX, is_outlier
from coordinator.core.raft.node import RaftNode
from coordinator.server.rpc.forward import MasterChannels

RETRY_S = 5.0

_log = logging.getLogger(__name__)


async def hand_off_while_slow(raft: RaftNode, channels: MasterChannels) -> None:
    """Watch the syncs of this master's log until cancelled."""
    has_applied = asyncio.Event()
    raft.on_transition(lambda _: has_applied.set())
    while True:
        await has_applied.wait()
        has_applied.clear()
        if raft.is_leader and raft.recent_sync_ms() > MASTER_SYNC_MS_MAX:
            await _hand_off_to_fastest(raft, channels)
            await asyncio.sleep(RETRY_S)


async def _hand_off_to_fastest(raft: RaftNode, channels: MasterChannels) -> None:
    own_ms = raft.recent_sync_ms()
    others_ms: dict[str, float] = {}
    for member in raft.members:
        if member.is_voter and member.id != raft.self_id:
            with suppress(CoordinatorError):
                status = await channels.get_master(member.id)
                if status.sync_ms and not status.refuses_to_lead:
                    others_ms[member.id] = status.sync_ms
    if not is_outlier(own_ms, others_ms.values(), MASTER_SYNC_MS_MAX):
        return
    fastest = min(others_ms, key=others_ms.__getitem__)
    _log.warning("this master's disk takes %.0f ms to sync; handing off leadership to %s", own_ms, fastest)
    try:
        await raft.transfer_leadership(fastest)
    except CoordinatorError as error:
        _log.info("leadership transfer failed: %s", error)
