"""Shared data types and exceptions. This package imports nothing else from the project."""

from importlib import import_module
from typing import TYPE_CHECKING

from coordinator.common.model.clock import UNSET_MS, Clock, ManualClock, Monotonic, SystemClock, WallMs
from coordinator.common.model.keys import HASH_SPACE, KEY_BYTES_MAX, check_key, key_hash

if TYPE_CHECKING:
    from coordinator.common.model.cluster import ClusterSettings, LogRecord
    from coordinator.common.model.master import AdmittedMaster, Member, Members
    from coordinator.common.model.move import Move, MoveKind, MovePhase
    from coordinator.common.model.node import Node, NodeState
    from coordinator.common.model.shard import LostPrimary, Shard
else:
    _MASTERS_STATE = {
        "cluster": ("ClusterSettings", "LogRecord"),
        "master": ("AdmittedMaster", "Member", "Members"),
        "move": ("Move", "MoveKind", "MovePhase"),
        "node": ("Node", "NodeState"),
        "shard": ("LostPrimary", "Shard"),
    }

    def __getattr__(name):
        # Every process imports this package, and few but the masters use these types.
        for module, names in _MASTERS_STATE.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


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
