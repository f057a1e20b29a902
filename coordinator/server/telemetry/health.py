"""Build a master's `/health` response. Only `read_host_stats` does I/O.

A master is healthy while it has a leader, so a partitioned master shows as critical in Consul.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from coordinator.common.model import WallMs
from coordinator.common.runtime.build import build_version
from coordinator.core.machine.state import State
from coordinator.core.raft import RaftStatus
from coordinator.core.serving import server_parts


@dataclass(frozen=True, slots=True)
class HostStats:
    """Host resource utilization, each from 0 to 100."""

    cpu_percent: float
    memory_percent: float
    disk_percent: float
    """For the file system that holds the data directory."""


def read_host_stats(directory: Path) -> HostStats:
    """Sample host utilization. CPU is averaged since the previous call; an unavailable value is 0."""
    try:
        disk_percent = float(psutil.disk_usage(str(directory)).percent)
    except OSError:
        disk_percent = 0.0
    return HostStats(psutil.cpu_percent(interval=None), float(psutil.virtual_memory().percent), disk_percent)


@dataclass(frozen=True, slots=True)
class View:
    """The master's local status."""

    master_id: str
    cluster_name: str
    leader_id: str
    """Empty if no leader is known."""
    is_stopping: bool
    sessions: int
    """Number of worker sessions; 0 on a follower."""
    masters: int
    """Number of configured masters, including this one."""
    discovery: str
    """The backend's name."""


def health_document(
    view: View, raft: RaftStatus, state: State, machine: HostStats, now: WallMs
) -> tuple[int, Mapping[str, Any]]:
    """Return the HTTP status code and the JSON body."""
    is_healthy = bool(view.leader_id) and not view.is_stopping
    document = {
        "status": "healthy" if is_healthy else "unhealthy",
        "instance_id": view.master_id,
        "timestamp": datetime.fromtimestamp(now / 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "metrics": {
            "cpu_percent": round(machine.cpu_percent, 1),
            "memory_percent": round(machine.memory_percent, 1),
            "disk_percent": round(machine.disk_percent, 1),
            "active_connections": view.sessions,
            # Entries that are committed but not yet applied.
            "queue_depth": max(0, raft.commit_index - raft.applied_index),
        },
        "services": {
            "leader": "connected" if view.leader_id else "connecting",
            "peers": f"{len(raft.connected_peers)} of {view.masters - 1} connected",
            "discovery": view.discovery,
        },
        **{key: value for part in server_parts() for key, value in part.health(state).items()},
        "cluster": view.cluster_name,
        "version": build_version(),
        "role": raft.role,
        "leader": view.leader_id,
        "term": raft.term,
        "commit_index": raft.commit_index,
        "applied_index": raft.applied_index,
    }
    return (200 if is_healthy else 503), document
