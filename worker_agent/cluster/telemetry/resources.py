"""Measure the resources of this worker, its child processes and its host.

A metric that the platform does not provide is omitted, as is a rate whose counter was reset. Sampling can block on a
hung disk, so run it in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from coordinator.common.runtime.cgroups import read_cgroup_limits, read_text, usable_cores
from worker_agent.base.process import tree
from worker_agent.base.process.cgroup_limits import own_share, read_app_memory_bytes

UNAVAILABLE = (OSError, RuntimeError, AttributeError, ValueError, LookupError, psutil.Error)
PACKETS_MIN = 100
"""With fewer packets in a sample, one retransmission would already exceed 1%."""

Readings = Iterator[tuple[str, float | None]]


class _Footprint(NamedTuple):
    process: psutil.Process
    cpu_s: float
    resident_bytes: int


class ResourceSampler:
    """Computes rates between consecutive samples. The first sample has only gauges."""

    def __init__(self, directory: Path, root: Path = Path("/")) -> None:
        """Measure the disk space of `directory`, and read kernel files under `root`."""
        self._directory = directory
        self._root = root
        self._process = psutil.Process()
        self._footprints: list[_Footprint] = []
        self._descendants_bytes = 0
        self._counters: dict[object, float] = {}
        self._previous: dict[object, float] = {}
        self._sampled_at_s = self._elapsed_s = 0.0

    def sample(self, now_s: float) -> dict[str, float]:
        """Return the system metrics of the registry, by name."""
        self._previous, self._counters = self._counters, {}
        self._elapsed_s, self._sampled_at_s = now_s - self._sampled_at_s, now_s
        values: dict[str, float] = {}
        host = self._host_cpu, self._swap, self._disk_space, self._disk_rates, self._disk_load
        for read in (self._instance, *host, self._network, self._packet_loss):
            with suppress(*UNAVAILABLE):
                for name, value in read():
                    if value is not None:  # Of several disks or interfaces, the busiest counts.
                        values[name] = max(value, values.get(name, value))
        return values

    def _rate(self, key: object, counter: float) -> float | None:
        self._counters[key], previous = counter, self._previous.get(key)
        if previous is None or counter < previous or self._elapsed_s <= 0:
            return None
        return (counter - previous) / self._elapsed_s

    def _instance(self) -> Readings:
        memory = psutil.virtual_memory()
        # Alerts and restarts follow the percentages. One of several workers may safely exceed its share of the machine.
        limits = read_cgroup_limits(self._root)
        cores = usable_cores(own_share(limits))
        cores_used, memory_bytes = self._process_tree()
        limit_bytes = min(limits.memory_bytes, memory.total)
        # Handlers and sandboxes are killed at their own limit, so the worker is full by then.
        app_percent = 100 * self._descendants_bytes / read_app_memory_bytes(self._root)
        yield "cpu_cores", cores
        yield "cpu_cores_used", cores_used
        yield "cpu_percent", _percent(cores_used, usable_cores(limits))
        yield "memory_bytes", memory_bytes
        yield "memory_percent", min(100, max(100 * memory_bytes / limit_bytes, app_percent))
        yield "host_memory_percent", memory.percent
        yield "load_avg", psutil.getloadavg()[0] * cores / (os.cpu_count() or 1)

    def _process_tree(self) -> tuple[float | None, int]:
        """Return the cores and bytes that this process and its descendants use."""
        total_s = 0.0
        rates = []
        footprints = []
        for process in (self._process, *tree.descendants()):
            with suppress(psutil.Error), process.oneshot():
                times = process.cpu_times()
                cpu_s = times.user + times.system
                total_s += cpu_s + times.children_user + times.children_system
                rates.append(self._rate(process, cpu_s))
                footprints.append(_Footprint(process, cpu_s, process.memory_info().rss))
        own, *descendants = footprints
        memory_bytes = own.resident_bytes + self._measure_descendants(descendants)
        # The total includes short-lived children, but drops when one exits without being credited to its parent, as on
        # Windows. The surviving processes then give a lower bound.
        total = self._rate("tree", total_s)
        has_rates = any(rate is not None for rate in rates)
        return max(total or 0, sum(filter(None, rates))) if has_rates else None, memory_bytes

    def _measure_descendants(self, footprints: list[_Footprint]) -> int:
        """Return the descendants' memory. That walks their page tables, so it is skipped unless one of them has run."""
        if footprints != self._footprints:
            self._footprints = footprints
            self._descendants_bytes = 0
            for each in footprints:
                with suppress(psutil.Error):
                    self._descendants_bytes += own_bytes(each.process)
        return self._descendants_bytes

    def _host_cpu(self) -> Readings:
        times = psutil.cpu_times()._asdict()
        total_s = sum(seconds for kind, seconds in times.items() if not kind.startswith("guest"))
        total = self._rate("cpu", total_s)
        yield "host_cpu_percent", _percent(self._rate("busy", total_s - times["idle"] - times.get("iowait", 0)), total)
        if "iowait" in times:
            yield "io_wait", _percent(self._rate("iowait", times["iowait"]), total)
        if switches := psutil.cpu_stats().ctx_switches:
            yield "context_switches", self._rate("switches", switches)

    def _swap(self) -> Readings:
        swap = psutil.swap_memory()
        yield "swap_usage", _percent(swap.used, swap.total)

    def _disk_space(self) -> Readings:
        yield "disk_percent", psutil.disk_usage(str(self._directory)).percent

    def _disk_rates(self) -> Readings:
        if disks := psutil.disk_io_counters():
            yield "disk_read_rate", self._rate("read", disks.read_bytes)
            yield "disk_write_rate", self._rate("written", disks.write_bytes)

    def _disk_load(self) -> Readings:
        for name, disk in psutil.disk_io_counters(perdisk=True, nowrap=False).items():
            # By Little's law, the time that requests spent per second is the mean queue length.
            yield "disk_queue_depth", self._rate((name, "queued"), (disk.read_time + disk.write_time) / 1000)
            if hasattr(disk, "busy_time"):
                yield "disk_utilization", _percent(self._rate((name, "busy"), disk.busy_time), 1000)

    def _network(self) -> Readings:
        if not (interfaces := psutil.net_io_counters(pernic=True)):
            return
        yield "network_receive_rate", self._rate("received", sum(each.bytes_recv for each in interfaces.values()))
        yield "network_send_rate", self._rate("sent", sum(each.bytes_sent for each in interfaces.values()))
        for name, link in psutil.net_if_stats().items():
            if link.isup and name in interfaces:
                for direction, count in (("in", interfaces[name].bytes_recv), ("out", interfaces[name].bytes_sent)):
                    yield "bandwidth_utilization", _percent(self._rate((name, direction), count), link.speed * 1e6 / 8)

    def _packet_loss(self) -> Readings:
        lines = [line.split() for line in read_text(self._root / "proc/net/snmp").splitlines() if line[:4] == "Tcp:"]
        if lines:
            tcp = dict(zip(*lines, strict=True))
            lost, packets = int(tcp["RetransSegs"]), int(tcp["OutSegs"])
        elif total := psutil.net_io_counters():
            lost = total.dropin + total.dropout + total.errin + total.errout
            packets = total.packets_recv + total.packets_sent
        else:
            return  # The machine has no network interface.
        lost_per_s, packets_per_s = self._rate("lost", lost), self._rate("packets", packets)
        if packets_per_s:
            yield "packet_loss", _percent(lost_per_s, max(packets_per_s, PACKETS_MIN / self._elapsed_s))


def _percent(part: float | None, whole: float | None) -> float | None:
    return None if part is None or not whole else min(100.0, 100 * part / whole)


def own_bytes(process: psutil.Process) -> int:
    """Return what a process adds to the memory of its tree. Raises psutil.Error.

    That leaves out mapped files, which a browser has in dozens of processes. Forked processes divide what they share.
    """
    with suppress(OSError):
        for line in Path(f"/proc/{process.pid}/smaps_rollup").read_bytes().splitlines():
            if line.startswith(b"Pss_Anon:"):
                return int(line.split()[1]) * 1024
    memory = process.memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))
