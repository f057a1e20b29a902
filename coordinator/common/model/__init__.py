"""Shared data types and exceptions. This package imports nothing else from the project."""

from coordinator.common.model.clock import UNSET_MS, Clock, ManualClock, Monotonic, SystemClock, WallMs
from coordinator.common.model.cluster import ClusterSettings, LogRecord
from coordinator.common.model.keys import HASH_SPACE, KEY_BYTES_MAX, check_key, key_hash
from coordinator.common.model.master import AdmittedMaster, Member, Members
from coordinator.common.model.move import Move, MoveKind, MovePhase
from coordinator.common.model.node import Node, NodeState
from coordinator.common.model.shard import LostPrimary, Shard

__all__ = [
    "HASH_SPACE",
    "KEY_BYTES_MAX",
    "UNSET_MS",
    "AdmittedMaster",
    "Clock",
    "ClusterSettings",
    "LogRecord",
    "LostPrimary",
    "ManualClock",
    "Member",
    "Members",
    "Monotonic",
    "Move",
    "MoveKind",
    "MovePhase",
    "Node",
    "NodeState",
    "Shard",
    "SystemClock",
    "WallMs",
    "check_key",
    "key_hash",
]
