"""Raft consensus for the masters, built on PySyncObj. Each master runs one `RaftNode`.

`protocol` holds the consensus rules, `storage` the log and snapshots, and `transport` the peer connections.
"""

from coordinator.core.raft.interface import Machine, RaftStatus
from coordinator.core.raft.node import RaftNode
from coordinator.core.raft.protocol.consensus import ApplyFailed

__all__ = ["ApplyFailed", "Machine", "RaftNode", "RaftStatus"]
