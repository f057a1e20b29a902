"""How many model calls the ledger serves, on three workers with three copies and the default limits.

One process plays 100 instances, each with a router of its own, so their operations are batched as a fleet's are. A call
is a reservation and, later, its settlement. The instances share one connection, and need no grants.

All processes share the machine's cores, so `primary_cpu_ms` says more about a real cluster than `calls_per_s` does.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from dataclasses import replace

import psutil

from coordinator.api.v1.quota_pb2 import QuotaOperation, ReserveQuota, SettleQuota
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.usage import Usage
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import daemon_credentials
from coordinator.fleet.quotas.router import LedgerRouter
from coordinator.fleet.quotas.usage import add_model_call
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS, Emit, Params
from tools.benchmarks.tasks.systems import Testbed
from worker_agent.base.link.client import Links
from worker_agent.daemon.link_methods import LINK_METHODS

COPIES = 3
INSTANCES = 100
USERS = 10_000
OFFERED_PER_S = (500, 1_000, 4_000)
WAITING_MAX = 500
"""Arrivals pause while this many reservations are unanswered, so an overload measures the ceiling."""
CALL_S = 0.5
WARM_UP_S = 1.0
TIMEOUT_S = 30.0
PROMPT = Usage(2_000, cost_usd=0.004, is_estimate=True).to_proto()
MOST = Usage(8_000, output_tokens=32_000, cost_usd=0.3).to_proto()


class Fleet:
    """Makes model calls for random users, on random instances."""

    def __init__(self, routers: list[LedgerRouter]) -> None:
        self.waits_s: list[float] = []
        """How long each reservation took."""
        self._routers = routers
        self._random = random.Random(0)
        self._places = asyncio.Semaphore(WAITING_MAX)

    async def offer(self, rate_per_s: float, duration_s: float) -> None:
        """Start calls at a rate, and wait until they are settled."""
        due_s = time.monotonic()
        until_s = due_s + duration_s
        async with asyncio.TaskGroup() as calls:
            while time.monotonic() < until_s:
                due_s += 1 / rate_per_s
                if due_s > time.monotonic():
                    await asyncio.sleep(max(0.001, due_s - time.monotonic()))  # A shorter sleep would spin.
                await self._places.acquire()
                calls.create_task(self._call())

    async def _call(self) -> None:
        number = self._random.randrange(INSTANCES)
        router = self._routers[number]
        request = ReserveQuota(
            user=f"user{self._random.randrange(USERS)}",
            instance=f"instance{number}",
            task="ask",
            task_id=self._random.randbytes(16).hex(),
            model="model",
            usage=PROMPT,
            usage_max=MOST,
        )
        add_model_call(request, tokens=6_000, cost_usd=0.04)
        asked_s = time.monotonic()
        decision = await router.reserve(request)
        assert decision.allowed, decision.reason
        self.waits_s.append(time.monotonic() - asked_s)
        self._places.release()

        await asyncio.sleep(CALL_S)
        output_tokens = self._random.randrange(400)
        used = Usage(2_000, output_tokens=output_tokens, cost_usd=0.004 + 8e-6 * output_tokens)
        settle = SettleQuota(usage=used.to_proto())
        await router.apply(QuotaOperation(reservation_id=decision.reservation_id, settle=settle))


async def measure_ceiling(emit: Emit, load_s: float) -> None:
    """Offer each rate for `load_s`."""
    async with Testbed() as testbed:
        cluster = testbed.enter_context(LocalCluster(testbed.directory, masters=1, workers=COPIES, change=_configure))
        cluster.start()
        cluster.wait_ready()
        (shard,) = cluster.client().shards.list().shards
        primary = psutil.Process(cluster.process(shard.primary).process_id)
        client = _connect_as_worker(testbed, cluster)
        fleet = Fleet([LedgerRouter(client.task_router.calls, TIMEOUT_S) for _ in range(INSTANCES)])
        for rate_per_s in OFFERED_PER_S:
            await _measure_rate(emit, fleet, primary, rate_per_s=rate_per_s, load_s=load_s)


def _connect_as_worker(testbed: Testbed, cluster: LocalCluster) -> AsyncClusterClient:
    """Return a client that uses the peer ports, as an instance does."""
    security = replace(cluster.config.security, directory=str(cluster.certificates))
    credentials = daemon_credentials(replace(cluster.config, security=security), Role.WORKER, cluster.worker_ids[0])
    links = Links(credentials, LINK_METHODS)
    testbed.push_async_callback(links.close)
    client = AsyncClusterClient([cluster.config.masters[0].grpc_address], credentials=cluster.credentials())
    testbed.push_async_callback(client.close)
    client.worker_connections.use_links(links.channel, dial_address=lambda address: address)
    return client


def _configure(config: ClusterConfig) -> ClusterConfig:
    return replace(config, placement=replace(config.placement, shards=1, replicas=COPIES))


async def _measure_rate(emit: Emit, fleet: Fleet, primary: psutil.Process, *, rate_per_s: int, load_s: float) -> None:
    offering = asyncio.create_task(fleet.offer(rate_per_s, WARM_UP_S + load_s))
    await asyncio.sleep(WARM_UP_S)
    fleet.waits_s.clear()
    began_s = time.monotonic()
    cpu_before_s = _cpu_s(primary)
    await asyncio.sleep(load_s)
    cpu_s = _cpu_s(primary) - cpu_before_s
    calls = len(fleet.waits_s)

    params: Params = {"offered_per_s": rate_per_s, "instances": INSTANCES, "copies": COPIES}
    emit(OURS, "calls_per_s", calls / (time.monotonic() - began_s), "1/s", params)
    emit(OURS, "primary_cpu_ms", 1000 * cpu_s / calls, "ms", params)
    emit(OURS, "reserve_ms_p50", 1000 * statistics.median(fleet.waits_s), "ms", params)
    await offering


def _cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system
