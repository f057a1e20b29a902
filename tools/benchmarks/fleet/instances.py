"""Three masters, three shard workers and many stateless instances: real daemons, with default settings.

The masters and the shard workers are in one cgroup, which has priority, and the instances are in another. That stands
in for the machines that the former would have to themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil

from coordinator.client.client import TIMEOUT_S, AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.growth.quotas import CpuGroup
from tools.benchmarks.scale.scenario import POLL_S

SHARD_WORKERS = 3
USERS = 500
STARTING_MAX = 4
"""Each start takes seconds of CPU time, and then up to a heartbeat until the leader shows it."""


class _GroupedDaemon(Daemon):
    group: CpuGroup

    @property
    def command(self) -> list[str]:
        return ["sh", "-ec", 'echo $$ > "$0"; exec "$@"', str(self.group.members), *super().command]


class _GroupedCluster(LocalCluster):
    daemon_class = _GroupedDaemon


def _with_instances(config: ClusterConfig) -> ClusterConfig:
    """Declare the instances as such, so that they get an instance's certificate, as a provisioner's do."""
    instances = [replace(each, stateless=True) for each in config.workers[SHARD_WORKERS:]]
    return replace(config, workers=(*config.workers[:SHARD_WORKERS], *instances))


class Instances:
    """Implements `Fleet`. Only the instances run the app. A request submits a task, and awaits its result."""

    requests_per_s = 10.0

    def __init__(self, directory: Path, *, count: int, servers: CpuGroup, instances: CpuGroup) -> None:
        self.cluster: LocalCluster = _GroupedCluster(directory, workers=SHARD_WORKERS + count, change=_with_instances)
        self.worker_ids = self.cluster.worker_ids
        self.shard_worker_ids = self.worker_ids[:SHARD_WORKERS]
        self.instance_ids = self.worker_ids[SHARD_WORKERS:]
        for name in (*self.cluster.master_ids, *self.worker_ids):
            daemon = self.cluster.process(name)
            assert isinstance(daemon, _GroupedDaemon)
            daemon.group = servers
            if name in self.instance_ids:
                daemon.group = instances
                daemon.arguments = ("--app", "tools.benchmarks.fleet.app:app", "--stateless")

    async def start(
        self, client: AsyncClusterClient, worker_ids: Sequence[str], on_ready: Callable[[str], None] = lambda _: None
    ) -> None:
        """Start workers a few at a time, and wait until each has connected and, if it is an instance, accepts tasks."""
        waiting = list(worker_ids)
        while waiting:
            self.cluster.raise_if_dead()
            self.cluster.start(waiting[:STARTING_MAX])
            await asyncio.sleep(POLL_S)
            with suppress(CoordinatorError):
                connected = [view for view in (await client.nodes.list()).nodes if view.connected]
                ready = {view.node.id for view in connected if view.metrics.accepts_tasks or not view.node.is_stateless}
                for name in ready.intersection(waiting):
                    on_ready(name)
                waiting = [name for name in waiting if name not in ready]

    async def stop(self, worker_id: str) -> None:
        """Send SIGTERM and wait for the exit."""
        await asyncio.to_thread(self.cluster.stop, [worker_id])

    async def kill(self, worker_id: str) -> None:
        """Send SIGKILL."""
        await asyncio.to_thread(self.cluster.kill, worker_id)

    async def request(self, client: AsyncClusterClient, number: int) -> None:
        """Run one task, which is of no use once its caller has stopped waiting."""
        task = await client.tasks.submit("turn", user=f"user-{number % USERS}", deadline_s=TIMEOUT_S)
        await task.result()

    def processes(self, daemon_ids: Iterable[str]) -> list[psutil.Process]:
        """Return the processes of these running daemons, with all their descendants."""
        children: dict[int, list[psutil.Process]] = {}
        for process in psutil.process_iter(["ppid"]):
            children.setdefault(process.info["ppid"], []).append(process)
        found = []
        waiting = [psutil.Process(self.cluster.process(name).process_id) for name in daemon_ids]
        while waiting:
            process = waiting.pop()
            found.append(process)
            waiting += children.get(process.pid, [])
        return found
