"""A cluster of one master and three workers with the default settings, and its users."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.tasks.client import TaskRequest
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.overload.cores import gateways
from tools.benchmarks.turn.systems import TurnError
from tools.benchmarks.users.app import THREAD
from tools.dev.environment import ROOT
from worker_agent.cluster.telemetry.resources import own_bytes

APP = "tools.benchmarks.users.app:app"
WORKERS = 3
TIMEOUT_S = 300
POLL_S = 0.25
BATCH_USERS = 500
CALLERS = 64


def user_name(number: int) -> str:
    """Return the id of a user."""
    return f"user{number}"


async def for_each(users: Sequence[str], call: Callable[[str], Awaitable[object]]) -> None:
    """Call a function for each user, `CALLERS` at a time."""
    remaining = iter(users)

    async def keep_calling() -> None:
        for user in remaining:
            await call(user)

    await asyncio.gather(*(keep_calling() for _ in range(CALLERS)))


@dataclass(frozen=True, slots=True)
class Fleet:
    """The processes, and a client."""

    cluster: LocalCluster
    client: AsyncClusterClient

    async def populate(self, count: int) -> None:
        """Create users through one real task each, and wait until all of those have left memory. Raises TurnError."""
        for start in range(0, count, BATCH_USERS):
            end = min(start + BATCH_USERS, count)
            requests = [TaskRequest[None](name="sign_up", user=user_name(number)) for number in range(start, end)]
            for outcome in await self.client.tasks.submit_many(requests):
                if isinstance(outcome, CoordinatorError):
                    raise TurnError(f"a sign-up was refused: {outcome}")
            # Enough stay queued to keep every slot busy.
            await self.wait_until(self._has_short_queue)

        async def are_all_parked() -> bool:
            return sum(queue.delayed for queue in await self.client.queues.list()) >= count

        await self.wait_until(are_all_parked)

    async def _has_short_queue(self) -> bool:
        queues = await self.client.queues.list()
        return sum(queue.ready for queue in queues) <= 2 * BATCH_USERS

    async def turn_ms(self, user: str) -> float:
        """Run one turn of a user's thread, and return how long it took."""
        begun_s = time.perf_counter()
        turn = await self.client.threads.post("chat", "hello", user=user, thread=THREAD)
        await turn.result(TIMEOUT_S)
        return 1_000 * (time.perf_counter() - begun_s)

    async def one_user_per_shard(self, count: int) -> dict[str, str]:
        """Choose a user in each shard, among the first `count`. Return their primaries by user."""
        candidates = [user_name(number) for number in range(min(count, 1_000))]
        located = await self.client.shards.locate(candidates)
        by_shard = {each.shard_id: each for each in located.locations}
        return {each.key: each.primary for each in by_shard.values()}

    async def wait_until(self, condition: Callable[[], Awaitable[bool]]) -> None:
        """Poll a condition, also through errors of the cluster. Raises TimeoutError."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                self.cluster.raise_if_dead()
                with suppress(CoordinatorError):
                    if await condition():
                        return
                await asyncio.sleep(POLL_S)

    async def is_whole(self) -> bool:
        """Return whether every worker takes tasks, and no shard is moving or short of a replica."""
        status = await self.client.status()
        if status.shards_unavailable or status.shards_short_of_replicas or status.moves:
            return False
        stats = await self.client.task_router.stats()
        ready = [sum(bool(each.slots and not each.excluded_reason) for each in pool.instances) for pool in stats.pools]
        return set(ready) == {WORKERS}

    def memory_bytes(self) -> int:
        """Return the resident memory of all processes, without mapped files, which the system can reclaim."""
        return sum(map(own_bytes, self._processes()))

    def gateway_memory_bytes(self) -> int:
        """Return the part of `memory_bytes` that the processes of the workers' ordinary ports have."""
        return sum(map(own_bytes, gateways(self._processes())))

    def cpu_s(self) -> float:
        """Return the CPU time that all processes have used."""
        return sum(sum(process.cpu_times()[:4]) for process in self._processes())

    def disk_bytes(self) -> int:
        """Return the size of all data files, with both copies of each shard."""
        total_bytes = 0
        for path in (self.cluster.directory / self.cluster.config.data_directory).rglob("*"):
            with suppress(FileNotFoundError):
                total_bytes += path.stat().st_size
        return total_bytes

    def _processes(self) -> list[psutil.Process]:
        found = []
        for daemon_id in self.cluster.master_ids + self.cluster.worker_ids:
            daemon = psutil.Process(self.cluster.process(daemon_id).process_id)
            found += [daemon, *daemon.children(recursive=True)]
        return found


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Fleet]:
    """Start a cluster without users. It is killed at the end, so that no backlog delays the stop."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workers=tuple(replace(each, app=APP) for each in config.workers))

    os.environ["PYTHONPATH"] = str(ROOT)
    with LocalCluster(directory, masters=1, workers=WORKERS, change=configure) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready, TIMEOUT_S)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, timeout_s=TIMEOUT_S, credentials=cluster.credentials()) as client:
            fleet = Fleet(cluster, client)
            await fleet.wait_until(fleet.is_whole)
            yield fleet
