"""Promote masters that were present at bootstrap but just missed becoming voters.

A new disk promotes itself only while no master has any history (core/raft/protocol/voters.py, rule 2). A master
that connects to its last peer a few milliseconds late would stay a learner, leaving a three-master cluster unable to
tolerate a failure. So a leader that bootstrapped in its current process admits the empty disks that it saw then.
Admitting any disk is safe (rule 3). No operator approval is needed, because these disks replace nothing.
"""

from __future__ import annotations

import asyncio
import logging

from coordinator.api.v1 import command_pb2
from coordinator.common.model.errors import CoordinatorError
from coordinator.server.rpc.context import MasterContext

POLL_INTERVAL_S = 0.5

_log = logging.getLogger(__name__)


async def admit_initial_voters(master: MasterContext) -> None:
    """Admit initial members until none can still be a learner. The caller cancels this when leadership ends."""
    raft = master.raft
    pending = [other for other in master.config.masters if other.id != master.self_id]
    while pending:
        for other in list(pending):
            if (progress := raft.peer_progress(other.id)) is None or not progress.matched_index:
                continue
            if not (progress.is_initial_member and progress.is_learner):
                pending.remove(other)
            elif other.id not in raft.state.masters:
                _log.info("%s was present at bootstrap but is still a learner: admitting it", other.id)
                admit = command_pb2.AdmitMaster(master_id=other.id, disk_id=progress.disk_id)
                try:
                    await raft.propose(command_pb2.Command(cause="bootstrap", admit_master=admit))
                except CoordinatorError as error:
                    _log.info("could not admit %s, will retry: %s", other.id, error)
        await asyncio.sleep(POLL_INTERVAL_S)
