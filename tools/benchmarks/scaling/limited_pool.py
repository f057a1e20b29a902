"""Start a cluster whose instances each have a CPU quota, so that another one adds capacity on the same machine."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.machine import new_cluster
from tools.benchmarks.scaling.app import CORES_VARIABLE
from tools.benchmarks.turn.benchmark import scratch
from tools.dev.environment import ROOT

PERIOD_US = 10_000
"""With the default of 100 ms, an instance would be a fast machine that stalls, and not a slow one."""
TIMEOUT_S = 120.0
CGROUPS = Path("/sys/fs/cgroup")
APP = "tools.benchmarks.scaling.app:app"
POOL = PoolScalingSettings("default")
START_SCRIPT = """
group="$POOL_CGROUP/$WORKER_AGENT_ID"
mkdir "$group"
if [ -e "$group/cpu.max" ]; then
    echo "$QUOTA_US $PERIOD_US" > "$group/cpu.max"
else
    echo "$PERIOD_US" > "$group/cpu.cfs_period_us"
    echo "$QUOTA_US" > "$group/cpu.cfs_quota_us"
fi
if [ "$POOL_USAGE_CGROUP" != "$POOL_CGROUP" ]; then
    echo $$ > "$POOL_USAGE_CGROUP/cgroup.procs"
fi
echo $$ > "$group/cgroup.procs"
directory="$POOL_DIRECTORY/$WORKER_AGENT_ID"
"$POOL_PYTHON" -m worker_agent.main --dir "$directory" > "$directory.log" 2>&1 &
"""
STOP_SCRIPT = """
group="$POOL_CGROUP/$WORKER_AGENT_ID"
while [ -d "$group" ] && ! rmdir "$group"; do
    xargs -r kill < "$group/cgroup.procs"
    sleep 5
done
"""


def _is_v2() -> bool:
    return (CGROUPS / "cgroup.controllers").exists()


def _cpu_root() -> Path:
    return CGROUPS if _is_v2() else CGROUPS / "cpu"


def can_limit_cpu() -> bool:
    """Return whether this process may create cgroups."""
    return os.access(_cpu_root(), os.W_OK)


@dataclass(frozen=True, slots=True)
class PoolGroup:
    """The cgroup that holds one for each instance."""

    directory: Path
    usage_directory: Path
    """Where their CPU time is counted. With cgroups v1, that can be another hierarchy."""

    def count_instances(self) -> int:
        """Return how many instances have a quota, including those that are starting or stopping."""
        return len(list(self.directory.glob("*/cgroup.procs")))

    def read_cpu_s(self) -> float:
        """Return the CPU time of all instances so far."""
        if not _is_v2():
            return int((self.usage_directory / "cpuacct.usage").read_text()) / 1e9
        counters = dict(line.split() for line in (self.usage_directory / "cpu.stat").read_text().splitlines())
        return int(counters["usage_usec"]) / 1e6


@contextmanager
def _pool_group() -> Iterator[PoolGroup]:
    """Yield a new cgroup for those of the instances. At the end, kill whatever is in them."""
    parent = _cpu_root().resolve() / f"fleet-bench-{os.getpid()}"
    usage = parent if _is_v2() else (CGROUPS / "cpuacct").resolve() / parent.name
    parent.mkdir()
    try:
        usage.mkdir(exist_ok=True)
        # The highest weight keeps other programs from taking an instance's share.
        if _is_v2():
            for each in (parent.parent, parent):
                (each / "cgroup.subtree_control").write_text("+cpu")
            (parent / "cpu.weight").write_text("10000")
        else:
            (parent / "cpu.shares").write_text("262144")
        yield PoolGroup(parent, usage)
    finally:
        wait_until(lambda: _try_to_remove(parent) and _try_to_remove(usage), TIMEOUT_S, "the instances have ended")


def _try_to_remove(parent: Path) -> bool:
    for members in (*parent.glob("*/cgroup.procs"), parent / "cgroup.procs"):
        with suppress(OSError):
            for process_id in members.read_text().split():
                os.kill(int(process_id), signal.SIGKILL)
            members.parent.rmdir()
    return not parent.exists()


def _provisioner(group: PoolGroup, directory: Path, instance_cores: float) -> ProvisionerSettings:
    variables = {
        CORES_VARIABLE: str(instance_cores),
        "POOL_CGROUP": str(group.directory),
        "POOL_USAGE_CGROUP": str(group.usage_directory),
        "POOL_DIRECTORY": str(directory),
        "POOL_PYTHON": sys.executable,
        "PERIOD_US": str(PERIOD_US),
        "QUOTA_US": str(round(instance_cores * PERIOD_US)),
    }
    return ProvisionerSettings(
        kind="command",
        app=APP,
        environment=tuple(variables.items()),
        start_command=("sh", "-ec", START_SCRIPT),
        stop_command=("sh", "-c", STOP_SCRIPT),
        list_command=("find", str(group.directory), "-mindepth", "1", "-type", "d", "-printf", r"%f\n"),
    )


@contextmanager
def running(provider_url: str, *, instance_cores: float) -> Iterator[tuple[LocalCluster, PoolGroup]]:
    """Yield a cluster with the settings of `clusterctl serve`, once the autoscaled pool has its first instance."""
    with scratch() as directory, _pool_group() as group:

        def configure(config: ClusterConfig) -> ClusterConfig:
            served = new_cluster()
            return replace(
                served,
                masters=config.masters,
                llm=replace(served.llm, base_url=provider_url),
                workers=tuple(replace(each, app=APP, pools=("gateway",), gateway_tls=True) for each in config.workers),
                scaling=ScalingSettings((POOL,)),
                provisioner=_provisioner(group, directory, instance_cores),
            )

        os.environ["PYTHONPATH"] = str(ROOT)
        with LocalCluster(directory, masters=1, workers=1, change=configure) as cluster:
            cluster.start()
            cluster.wait_ready(TIMEOUT_S)
            scaling = cluster.client().scaling

            def is_ready() -> bool:
                [status] = scaling.status().pools
                if status.start_failures:
                    raise AssertionError(status.start_error)
                return status.ready > 0

            wait_until(is_ready, TIMEOUT_S, "the pool has an instance")
            yield cluster, group
