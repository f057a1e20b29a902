"""Start a cluster whose instances each have a CPU quota, so that another one adds capacity on the same machine."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from coordinator.common.config.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.features.scaling.provisioning.settings import ProvisionerSettings
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.machine import new_cluster
from tools.benchmarks.turn.benchmark import scratch

INSTANCE_CORES = 0.35
PERIOD_US = 10_000
"""With the default of 100 ms, an instance would be a fast machine that stalls, and not a slow one."""
TIMEOUT_S = 120.0
CGROUPS = Path("/sys/fs/cgroup")
APP = "scaled_chat:app"
APP_FILE = "app/scaled_chat.py"
APP_SOURCE = """
from worker_agent import App, Context

app = App()

@app.task(serial="thread", chat=True)
async def ask(ctx: Context, message: str, max_tokens: int | None = None) -> str:
    return (await ctx.llm.reply(max_tokens=max_tokens)).text

# The shard worker has no quota. It serves only this pool, and the gateway.
@app.task(pool="gateway")
async def nothing() -> None:
    pass
"""
START_SCRIPT = """
group="$POOL_CGROUP/$WORKER_AGENT_ID"
mkdir "$group"
if [ -e "$group/cpu.max" ]; then
    echo "$QUOTA_US $PERIOD_US" > "$group/cpu.max"
else
    echo "$PERIOD_US" > "$group/cpu.cfs_period_us"
    echo "$QUOTA_US" > "$group/cpu.cfs_quota_us"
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


@contextmanager
def _parent_group() -> Iterator[Path]:
    """Yield a new cgroup for those of the instances. At the end, kill whatever is in them."""
    parent = _cpu_root() / f"fleet-bench-{os.getpid()}"
    parent.mkdir()
    try:
        # The highest weight keeps other programs from taking an instance's share.
        if _is_v2():
            for each in (parent.parent, parent):
                (each / "cgroup.subtree_control").write_text("+cpu")
            (parent / "cpu.weight").write_text("10000")
        else:
            (parent / "cpu.shares").write_text("262144")
        yield parent
    finally:
        wait_until(lambda: _try_to_remove(parent), TIMEOUT_S, "the instances have ended")


def _try_to_remove(parent: Path) -> bool:
    for members in (*parent.glob("*/cgroup.procs"), parent / "cgroup.procs"):
        with suppress(OSError):
            for process_id in members.read_text().split():
                os.kill(int(process_id), signal.SIGKILL)
            members.parent.rmdir()
    return not parent.exists()


def _provisioner(group: Path, directory: Path) -> ProvisionerSettings:
    variables = {
        "POOL_CGROUP": str(group),
        "POOL_DIRECTORY": str(directory),
        "POOL_PYTHON": sys.executable,
        "PERIOD_US": str(PERIOD_US),
        "QUOTA_US": str(round(INSTANCE_CORES * PERIOD_US)),
    }
    return ProvisionerSettings(
        kind="command",
        app=APP,
        environment=tuple(variables.items()),
        start_command=("sh", "-ec", START_SCRIPT),
        stop_command=("sh", "-c", STOP_SCRIPT),
        list_command=("find", str(group), "-mindepth", "1", "-type", "d", "-printf", r"%f\n"),
    )


@contextmanager
def running(provider_url: str, pool: PoolScalingSettings) -> Iterator[LocalCluster]:
    """Yield a cluster with the settings of `clusterctl serve`, once the pool has its smallest size."""
    with scratch() as directory, _parent_group() as group:

        def configure(config: ClusterConfig) -> ClusterConfig:
            served = new_cluster()
            return replace(
                served,
                masters=config.masters,
                llm=replace(served.llm, base_url=provider_url),
                workers=tuple(replace(each, app=APP, pools=("gateway",), gateway_tls=True) for each in config.workers),
                scaling=ScalingSettings((pool,)),
                provisioner=_provisioner(group, directory),
            )

        module = directory / APP_FILE
        module.parent.mkdir()
        module.write_text(APP_SOURCE)
        os.environ["PYTHONPATH"] = str(module.parent)
        with LocalCluster(directory, masters=1, workers=1, change=configure) as cluster:
            cluster.start()
            cluster.wait_ready(TIMEOUT_S)
            scaling = cluster.client().scaling

            def is_ready() -> bool:
                [status] = scaling.status().pools
                if status.start_failures:
                    raise AssertionError(status.start_error)
                return status.ready >= pool.instances_min

            wait_until(is_ready, TIMEOUT_S, "the pool has its instances")
            yield cluster
