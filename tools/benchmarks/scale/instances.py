"""Real workers with default settings. A request submits a task that updates the user's state, and awaits its result."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from coordinator.client.client import TIMEOUT_S, AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.scale.scenario import POLL_S

STATEFUL = 4
STARTING_MAX = 4
"""Each start takes seconds of CPU time on the machine that also runs the masters."""
THINK_S = 20.0
"""The interval between one user's requests."""


class Instances:
    """Implements `Fleet`. The first `STATEFUL` workers hold the shards."""

    name = "instances"

    def __init__(self, directory: Path, *, workers: int, users: int) -> None:
        self.cluster = LocalCluster(directory, workers=workers)
        self.worker_ids = self.cluster.worker_ids
        self.requests_per_s = users / THINK_S
        self._users = users
        stateful, stateless = self.worker_ids[:STATEFUL], self.worker_ids[STATEFUL:]
        self.waves = [[name] for name in stateful]
        self.waves += [stateless[start : start + STARTING_MAX] for start in range(0, len(stateless), STARTING_MAX)]
        for name in self.worker_ids:
            flags = ["--stateless"] if name in stateless else []
            self.cluster.process(name).arguments = ("--app", "tools.benchmarks.scale.app:app", *flags)

    async def start(self, client: AsyncClusterClient, worker_ids: Sequence[str]) -> None:
        """Start workers a few at a time, and wait until each accepts tasks."""
        waiting = list(worker_ids)
        while waiting:
            self.cluster.raise_if_dead()
            self.cluster.start(waiting[:STARTING_MAX])
            await asyncio.sleep(POLL_S)
            with suppress(CoordinatorError):
                views = (await client.nodes.list()).nodes
                ready = {view.node.id for view in views if view.connected and view.metrics.accepts_tasks}
                waiting = [name for name in waiting if name not in ready]

    async def stop(self, worker_id: str) -> None:
        """Send SIGTERM and wait for the exit."""
        await asyncio.to_thread(self.cluster.stop, [worker_id])

    async def kill(self, worker_id: str) -> None:
        """Send SIGKILL."""
        await asyncio.to_thread(self.cluster.kill, worker_id)

    async def request(self, client: AsyncClusterClient, number: int) -> None:
        """Run one task, which is of no use once its caller has stopped waiting."""
        task = await client.tasks.submit("turn", user=f"user-{number % self._users}", deadline_s=TIMEOUT_S)
        await task.result()
