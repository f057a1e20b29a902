"""Sample process and machine metrics with psutil.

`read_counters` can block on a hung disk, so the agent calls it in a thread. CPU usage is computed from CPU times,
because psutil's `cpu_percent` keeps its previous sample per thread.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import psutil

from coordinator.api.v1 import session_pb2
from coordinator.model import Monotonic

Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class Counters:
    """One sample. Counters are cumulative, and 0 if the platform lacks them."""

    at: Monotonic
    cpu_busy_s: float = 0.0
    """Non-idle CPU time since boot, summed over all CPUs."""
    cpu_total_s: float = 0.0
    memory_percent: float = 0.0
    disk_percent: float = 0.0
    network_received_bytes: int = 0
    network_sent_bytes: int = 0
    disk_read_bytes: int = 0
    disk_written_bytes: int = 0
    resident_memory_bytes: int = 0


def read_counters(now: Monotonic, directory: Path) -> Counters:
    """Take a sample, with the disk usage of `directory`'s file system. Missing counters are not errors."""
    times = _read_or(psutil.cpu_times, None)
    network = _read_or(psutil.net_io_counters, None)
    disk = _read_or(psutil.disk_io_counters, None)
    total_s = 0.0 if times is None else sum(times) - getattr(times, "guest", 0.0) - getattr(times, "guest_nice", 0.0)
    idle_s = 0.0 if times is None else times.idle + getattr(times, "iowait", 0.0)
    return Counters(
        at=now,
        cpu_busy_s=total_s - idle_s,
        cpu_total_s=total_s,
        memory_percent=_read_or(lambda: float(psutil.virtual_memory().percent), 0.0),
        disk_percent=_read_or(lambda: float(psutil.disk_usage(str(directory)).percent), 0.0),
        network_received_bytes=0 if network is None else network.bytes_recv,
        network_sent_bytes=0 if network is None else network.bytes_sent,
        disk_read_bytes=0 if disk is None else disk.read_bytes,
        disk_written_bytes=0 if disk is None else disk.write_bytes,
        resident_memory_bytes=_read_or(lambda: int(psutil.Process().memory_info().rss), 0),
    )


def compute_metrics(before: Counters, after: Counters) -> session_pb2.NodeMetrics:
    """Compute metrics between two samples. A rate is 0 if no time passed or its counter was reset."""
    seconds = after.at - before.at

    def rate(old: int, new: int) -> float:
        return max(0.0, (new - old) / seconds) if seconds > 0 else 0.0

    cpu_total_s = after.cpu_total_s - before.cpu_total_s
    cpu_busy_s = after.cpu_busy_s - before.cpu_busy_s
    return session_pb2.NodeMetrics(
        cpu_percent=min(100.0, max(0.0, 100.0 * cpu_busy_s / cpu_total_s)) if cpu_total_s > 0 else 0.0,
        memory_percent=after.memory_percent,
        disk_percent=after.disk_percent,
        network_received_bytes_per_s=rate(before.network_received_bytes, after.network_received_bytes),
        network_sent_bytes_per_s=rate(before.network_sent_bytes, after.network_sent_bytes),
        disk_read_bytes_per_s=rate(before.disk_read_bytes, after.disk_read_bytes),
        disk_write_bytes_per_s=rate(before.disk_written_bytes, after.disk_written_bytes),
        resident_memory_bytes=after.resident_memory_bytes,
    )


def _read_or(read: Callable[[], Value], default: Value) -> Value:
    """Return `read()`, or `default` if the platform or container does not expose the value."""
    try:
        return read()
    except (OSError, RuntimeError, NotImplementedError, AttributeError, ValueError, psutil.Error):
        return default
