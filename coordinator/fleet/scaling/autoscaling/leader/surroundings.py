"""Measure the load of what instances share: the leader's machine, and the workers that hold shards."""

from __future__ import annotations

import psutil

from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.metrics.registry import Subject
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import Surroundings
from coordinator.fleet.scaling.provisioning.status import PoolStatus

LOCAL_PROVISIONERS = ("local", "windows-service")


class _HostCpu:
    """The use of this machine's cores. `psutil.cpu_percent` would share its interval with the health endpoint."""

    def __init__(self) -> None:
        self.percent = 0.0
        self._busy_s = 0.0
        self._total_s = 0.0

    def sample(self) -> None:
        times = psutil.cpu_times()
        total_s = sum(times)
        busy_s = total_s - times.idle - getattr(times, "iowait", 0)
        if total_s > self._total_s:
            self.percent = 100 * (busy_s - self._busy_s) / (total_s - self._total_s)
        self._busy_s = busy_s
        self._total_s = total_s


class SurroundingsMeter:
    """Measures the CPU use of the leader's machine and the event loop load of the shard workers, for all pools."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._host_cpu = _HostCpu()

    def start_round(self) -> None:
        """Sample the machine's CPU. The time between two pools would be too short to measure it."""
        self._host_cpu.sample()

    def measure(self, state: State, status: PoolStatus, provisioner: ProvisionerSettings) -> Surroundings:
        """Return the load of the busiest shard worker and, if the pool's instances start here, of this machine."""
        shard_loops = {
            name: self._monitor.values(Subject("node", name)).get("worker_loop_utilization", 0)
            for name in summarize_shards(state).primaries
        }
        busiest = max(shard_loops, key=lambda name: shard_loops[name], default="")
        is_local = provisioner.kind in LOCAL_PROVISIONERS
        return Surroundings(
            local_cpu_percent=self._local_cpu_percent(state, status) if is_local else 0,
            shard_worker=busiest,
            shard_loop_percent=shard_loops.get(busiest, 0),
        )

    def _local_cpu_percent(self, state: State, status: PoolStatus) -> float:
        """Return how busy this machine's cores are. In a container, its workers may fill a quota on an idle host."""
        first_worker = self._master.machine.worker_id
        siblings = [node.id for node in state.nodes.values() if first_worker and node.first_worker == first_worker]
        workers = {first_worker, *siblings, *status.ready}
        quota_percent = sum(self._monitor.values(Subject("node", name)).get("cpu_percent", 0) for name in workers)
        return max(self._host_cpu.percent, min(100, quota_percent))
