"""PySyncObj made durable, deterministic and safe to expose: one RaftNode per master."""

from coordinator.raft.interface import Machine, RaftStatus
from coordinator.raft.node import RaftNode
from coordinator.raft.protocol.consensus import ApplyFailed

__all__ = ["ApplyFailed", "Machine", "RaftNode", "RaftStatus"]
