"""Make a master write a snapshot before its log is long enough for one."""

from coordinator.core.raft.node import RaftNode


def force_snapshot(node: RaftNode) -> None:
    """Request a background snapshot, followed by log compaction."""
    if node._consensus:
        node._consensus._engine.forceLogCompaction()
        node._schedule_step()
