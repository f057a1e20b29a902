"""Build the system metrics that every heartbeat carries.

Routing needs recent CPU and memory readings, which are cheap and never wait for a disk. The other values come from the
less frequent samples of resources.py. CPU usage is computed from CPU times, because psutil's `cpu_percent` shares its
previous sample with other callers.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

import psutil

from coordinator.api.v1 import session_pb2
from worker_agent.cluster.telemetry.resources import UNAVAILABLE


@dataclass(slots=True)
class Counters:
    """One sample. A value is 0 if the platform lacks it."""

    cpu_busy_s: float = 0.0
    """Non-idle CPU time since boot, summed over all CPUs."""
    cpu_total_s: float = 0.0
    memory_percent: float = 0.0
    resident_memory_bytes: int = 0


def read_counters(process: psutil.Process) -> Counters:
    """Sample the host and the memory of `process`."""
    counters = Counters()
    with suppress(*UNAVAILABLE):
        times = psutil.cpu_times()._asdict()
        counters.cpu_total_s = sum(seconds for kind, seconds in times.items() if not kind.startswith("guest"))
        counters.cpu_busy_s = counters.cpu_total_s - times["idle"] - times.get("iowait", 0.0)
    with suppress(*UNAVAILABLE):
        counters.memory_percent = psutil.virtual_memory().percent
    with suppress(*UNAVAILABLE):
        counters.resident_memory_bytes = process.memory_info().rss
    return counters


def compute_metrics(before: Counters, after: Counters, resources: Mapping[str, float]) -> session_pb2.NodeMetrics:
    """Combine two samples with the latest result of `ResourceSampler.sample`."""
    total_s, busy_s = after.cpu_total_s - before.cpu_total_s, after.cpu_busy_s - before.cpu_busy_s
    host_cpu_percent = min(100.0, 100.0 * busy_s / total_s) if total_s > 0 else 0.0
    return session_pb2.NodeMetrics(
        # Routing and rebalancing need the headroom, which ends at the host's capacity or at the cgroup limit.
        cpu_percent=max(host_cpu_percent, resources.get("cpu_percent", 0)),
        memory_percent=max(after.memory_percent, resources.get("memory_percent", 0)),
        disk_percent=resources.get("disk_percent", 0),
        network_received_bytes_per_s=resources.get("network_receive_rate", 0),
        network_sent_bytes_per_s=resources.get("network_send_rate", 0),
        disk_read_bytes_per_s=resources.get("disk_read_rate", 0),
        disk_write_bytes_per_s=resources.get("disk_write_rate", 0),
        resident_memory_bytes=after.resident_memory_bytes,
    )
