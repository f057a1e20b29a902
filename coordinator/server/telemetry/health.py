"""Build a master's `/health` response. Only `UsageMeter` does I/O.

A master is healthy while it has a leader, so a partitioned master shows as critical in Consul.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from coordinator.common.model import WallMs
from coordinator.common.runtime.build import build_version
from coordinator.common.runtime.cgroups import read_cgroup_limits, usable_cores
from coordinator.core.machine.state import State
from coordinator.core.raft import RaftStatus
from coordinator.core.serving import server_parts

CPU_WINDOW_S_MIN = 1.0
"""A shorter sample would mostly measure the previous request for `/health`."""


@dataclass(frozen=True, slots=True)
class Usage:
    """A master's use of resources, each from 0 to 100."""

    cpu_percent: float
    memory_percent: float
    disk_percent: float
    """For the file system that holds the data directory."""


class UsageMeter:
    """Measures this process, relative to its cgroup's limits or else to the host."""

    def __init__(self, directory: Path) -> None:
        limits = read_cgroup_limits()
        self._directory = directory
        self._cores = usable_cores(limits)
        self._memory_bytes = min(limits.memory_bytes, psutil.virtual_memory().total)
        self._process = psutil.Process()
        self._cpu_percent = self._process.cpu_percent()  # The first call returns 0, and starts the first sample.
        self._sampled_at_s = -math.inf

    def read(self, now_s: float) -> Usage:
        """Return the usage. CPU is averaged since the previous sample; an unavailable value is 0."""
        if now_s >= self._sampled_at_s + CPU_WINDOW_S_MIN:
            self._cpu_percent = min(100.0, self._process.cpu_percent() / self._cores)
            self._sampled_at_s = now_s
        try:
            disk_percent = float(psutil.disk_usage(str(self._directory)).percent)
        except OSError:
            disk_percent = 0.0
        memory_percent = 100 * self._process.memory_info().rss / self._memory_bytes
        return Usage(self._cpu_percent, memory_percent, disk_percent)


@dataclass(frozen=True, slots=True)
class View:
    """The master's local status."""

    master_id: str
    cluster_name: str
    role: str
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
    view: View, raft: RaftStatus, state: State, usage: Usage, now: WallMs
) -> tuple[int, Mapping[str, Any]]:
    """Return the HTTP status code and the JSON body."""
    is_healthy = bool(view.leader_id) and not view.is_stopping
    document = {
        "status": "healthy" if is_healthy else "unhealthy",
        "instance_id": view.master_id,
        "timestamp": datetime.fromtimestamp(now / 1_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "metrics": {
            "cpu_percent": round(usage.cpu_percent, 1),
            "memory_percent": round(usage.memory_percent, 1),
            "disk_percent": round(usage.disk_percent, 1),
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
        "role": view.role,
        "leader": view.leader_id,
        "term": raft.term,
        "commit_index": raft.commit_index,
        "applied_index": raft.applied_index,
    }
    return (200 if is_healthy else 503), document
