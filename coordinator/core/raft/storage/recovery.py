"""Recover state from one master after permanent quorum loss.

The entire log is applied, including entries not known to be committed. They may have been acknowledged, and the disks
that could tell are gone. Compare etcd's `--force-new-cluster` and Consul's peers.json recovery.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.model.errors import CorruptData
from coordinator.core.machine.machine import apply_bytes
from coordinator.core.machine.state import State
from coordinator.core.raft.protocol.entry import NO_OP, payload_of, time_of
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.storage.snapshot import SnapshotStore
from coordinator.core.raft.storage.vote import owner_of


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state after applying a master's entire log."""

    cluster_name: str
    master_id: str
    state: State
    term: int
    """Term of the last entry. The most up-to-date disk has the highest term, then the highest index."""


def recover_state(directory: Path) -> RecoveredState:
    """Recover the state in a master's data directory. Pass a copy, because opening it modifies files. Raises
    CorruptData or OSError."""
    owner = owner_of(directory)
    raft_log = RaftLog(directory, owner)
    try:
        with ThreadPoolExecutor(1) as executor:
            snapshot = SnapshotStore(directory, executor).load(raft_log.holds)
        state, applied_index = State(), 0
        if snapshot is not None:
            raft_log.align(snapshot.before, snapshot.last)
            state, applied_index = snapshot.state, snapshot.index
        elif len(raft_log) and raft_log[0][1] != 1:
            raise CorruptData(
                f"{directory}: the log begins at entry {raft_log[0][1]}, and there is no snapshot before it"
            )
        for entry, index, _ in list(raft_log):
            if index > applied_index and entry != NO_OP:
                state = apply_bytes(state, payload_of(entry), index, time_of(entry)).state
        term = raft_log[-1][2] if len(raft_log) else 0
    finally:
        raft_log.close()
    cluster_name, _, master_id = owner.rpartition("/")
    return RecoveredState(cluster_name, master_id, state, term)
