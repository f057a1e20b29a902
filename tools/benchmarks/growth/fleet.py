"""Start a cluster of some shape, divide users among its workers, and read what it has used.

The workers of one `clusterctl serve` count as one machine, and so keep one copy. These are separate daemons instead.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import psutil

from coordinator.api.records import Shard
from coordinator.client import AsyncClusterClient, connect_async
from coordinator.common.config.addresses import split_address
from coordinator.common.model.keys import key_hash
from coordinator.common.tls.certificates import ca_files
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.growth import counted_worker
from tools.benchmarks.growth.shapes import Shape
from tools.benchmarks.overload.clients import Endpoint, HttpClient
from tools.benchmarks.overload.cores import family, gateways
from tools.benchmarks.overload.servers import WAIT_S, prepare_app, sign_in, wait_until
from tools.benchmarks.overload.turn import Turn, User
from tools.benchmarks.stream.systems import cpu_s
from tools.benchmarks.turn.benchmark import scratch
from tools.benchmarks.turn.systems import TurnError
from tools.dev.environment import ROOT, cache_directory

LOGS = ROOT / "build" / "growth"
"""The logs and counts of the latest cluster."""


def _counts_path(worker_id: str) -> Path:
    return LOGS / f"{worker_id}.counts"


class _CountedWorker(Daemon):
    @property
    def command(self) -> list[str]:
        _, *options = super().command
        return [sys.executable, "-P", counted_worker.__file__, str(_counts_path(self.id)), *options]


class _Cluster(LocalCluster):
    def _daemon(self, program: str, daemon_id: str) -> Daemon:
        kind = Daemon if daemon_id in self.master_ids else _CountedWorker
        return kind(program, daemon_id, self.config_path, LOGS / f"{daemon_id}.log")


class Fleet:
    """A cluster that has been started. Call `wait_until_ready` before sending turns. Methods raise TurnError."""

    def __init__(self, shape: Shape, cluster: LocalCluster, client: AsyncClusterClient) -> None:
        self.shape = shape
        self._cluster = cluster
        self._client = client
        self.workers = self._processes(shape.worker_ids)
        self._instances = self._processes(shape.instance_ids)
        self._masters = self._processes(cluster.master_ids)
        self._service_token = ""
        self._gateways: list[HttpClient] = []
        self._gateway_of: dict[User, HttpClient] = {}
        self._unused_names = (f"u{number}" for number in itertools.count())

    async def wait_until_ready(self) -> None:
        """Wait until the shards are placed, and the handlers have loaded what their first model call needs."""
        runners = self.shape.instances or self.shape.workers

        async def has_instances() -> bool:
            catalog = await self._client.tasks.catalog()
            if len(catalog.instances) < self.shape.workers + self.shape.instances:
                return False
            pools = await self._client.pools.list(pool="default")
            return sum(bool(each.slots) for pool in pools for each in pool.instances) == runners

        async def answers() -> bool:
            turns = [Turn(user, time.monotonic(), tokens=25) for user in await self.new_users(3 * runners)]
            await asyncio.gather(*map(self.send, turns))
            return all(turn.is_answered for turn in turns)

        await asyncio.to_thread(self._cluster.wait_leader, WAIT_S)
        await self._wait_until_placed()
        await self._wait_until(has_instances, "every instance takes tasks")
        await self._connect()
        await self._wait_until(answers, "the cluster answers turns")

    async def wait_until_settled(self) -> None:
        """Wait until earlier turns have ended, and any copy that an overload has cost is back."""

        async def is_idle() -> bool:
            return not any(queue.ready or queue.running for queue in await self._client.queues.list())

        await self._wait_until(is_idle, "the cluster is idle")
        await self._wait_until_placed()

    async def new_users(self, count: int) -> list[User]:
        """Sign users in, such that the workers take turns as their owners, and as their gateways.

        Among a hundred random users, one of four workers would get a fifth more than its share, and set the result.
        """
        shards = (await self._client.shards.list()).shards
        users = []
        for number in range(count):
            lap, owner = divmod(number, self.shape.workers)
            # Each gateway meets each owner equally often, because a load balancer knows nothing of shards.
            gateway = self._gateways[(owner + lap) % self.shape.workers]
            name = self._new_name(self.shape.worker_ids[owner], shards)
            user = await sign_in(gateway, name, self._service_token)
            self._gateway_of[user] = gateway
            users.append(user)
        return users

    async def send(self, turn: Turn) -> None:
        """Send a turn to its user's gateway, and note its outcome."""
        await self._gateway_of[turn.user].run(turn)

    def read_cpu_s(self) -> dict[str, float]:
        """Return the CPU time so far, by the kind of process."""
        daemons = [*self.workers, *self._instances]
        own_s = {each: each.cpu_times().user + each.cpu_times().system for each in daemons}
        processes = [process for each in daemons for process in family(each)]
        gateways_s = cpu_s(gateways(processes))
        return {
            "shard_workers": sum(own_s[each] for each in self.workers),
            "instances": sum(own_s[each] for each in self._instances),
            "gateways": gateways_s,
            "handlers": cpu_s(processes) - gateways_s - sum(own_s.values()),
            "masters": cpu_s(self._masters),
        }

    def read_counts(self) -> dict[str, float]:
        """Return the events so far, on all workers and instances."""
        totals: defaultdict[str, float] = defaultdict(float)
        for worker_id in self._cluster.worker_ids:
            for event, count in counted_worker.read_counts(_counts_path(worker_id)).items():
                totals[event] += count
        return totals

    def close(self) -> None:
        """Kill the workers with all their processes, so that none runs beside the next cluster."""
        for gateway in self._gateways:
            gateway.close()
        daemons = [each for each in (*self.workers, *self._instances) if each.is_running()]
        processes = [process for each in daemons for process in family(each)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, timeout=1)

    def _processes(self, daemon_ids: Sequence[str]) -> list[psutil.Process]:
        process_ids = [self._cluster.process(each).process_id for each in daemon_ids]
        self._check_daemons()  # For an id of None, psutil would return this process.
        return [psutil.Process(each) for each in process_ids]

    async def _connect(self) -> None:
        self._service_token = await self._client.tokens.create("bench")
        instances = (await self._client.tasks.catalog()).instances
        ca = ca_files(self._cluster.certificates)[0]
        for worker_id in self.shape.worker_ids:
            host, port = split_address(instances[worker_id].gateway_address)
            self._gateways.append(HttpClient(Endpoint(host, port, ca)))

    def _new_name(self, owner_id: str, shards: Sequence[Shard]) -> str:
        owned = [range(each.lo, each.hi or 2**64) for each in shards if each.primary == owner_id]
        if not owned:
            raise TurnError(f"{owner_id} has lost its shards; see {LOGS}")
        return next(name for name in self._unused_names if any(key_hash(name) in each for each in owned))

    async def _wait_until_placed(self) -> None:
        async def is_placed() -> bool:
            status = await self._client.status()
            shards = (await self._client.shards.list()).shards
            return not status.moves and not status.shards_unavailable and self.shape.is_placed(shards)

        await self._wait_until(is_placed, f"the shards are evenly placed, with {self.shape.copies} copies")

    async def _wait_until(self, condition: Callable[[], Awaitable[bool]], what: str) -> None:
        async def holds() -> bool:
            self._check_daemons()
            return await condition()

        await wait_until(holds, what, log=LOGS)

    def _check_daemons(self) -> None:
        if self._cluster.exited():
            raise TurnError("; ".join(self._cluster.exited()))


@asynccontextmanager
async def started_fleet(shape: Shape, *, source: Path, model_url: str) -> AsyncIterator[Fleet]:
    """Start a cluster with one master on the code of the checkout `source`. Does not wait for it."""
    shutil.rmtree(LOGS, ignore_errors=True)
    with scratch() as directory, _Cluster(directory / "cluster", masters=1, change=shape.configure) as cluster:
        variables = prepare_app(directory, source=source, model_url=model_url)
        # Without the account's bytecode cache, each worker's handlers would compile their libraries at every start.
        variables["XDG_CACHE_HOME"] = str(cache_directory().parent)
        variables["PYTHONPATH"] += f"{os.pathsep}{directory / 'app'}"
        for daemon_id in (*cluster.master_ids, *cluster.worker_ids):
            cluster.process(daemon_id).environment = variables
        cluster.start()
        async with connect_async(config=cluster.config_path, timeout_s=WAIT_S) as client:
            with closing(Fleet(shape, cluster, client)) as fleet:
                yield fleet
