"""Raft consensus for the masters, built on PySyncObj. Each master runs one `RaftNode`.

`protocol` holds the consensus rules, `storage` the log and snapshots, and `transport` the peer connections.
"""

from coordinator.raft.interface import Machine, RaftStatus
from coordinator.raft.node import RaftNode
from coordinator.raft.protocol.consensus import ApplyFailed

__all__ = ["ApplyFailed", "Machine", "RaftNode", "RaftStatus"]
