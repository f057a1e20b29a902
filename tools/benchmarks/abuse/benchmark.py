"""Repeat each attack on a default cluster of three masters and three workers, while other users run turns.

- `failed`, `turn_ms`: the other users' turns. Each opens a new connection to the attacked gateway.
- `elections`, `failovers`: new Raft terms, and shards that changed their primary without a planned move.
- `planned_moves`: the shards that the leader has moved, as it does to relieve a busy worker.
- `memory_mib`, `descriptors`: the peak of any one daemon.
- `gateway_memory_mib`, `gateway_descriptors`: the same for the processes that serve the workers' ordinary ports.
"""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace

import aiohttp
import psutil

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, wait_until
from tools.benchmarks.abuse.attacks import ATTACKS, Flood, Targets, attack
from tools.benchmarks.overload.cores import family, gateways
from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.benchmarks.tasks.systems import Testbed

USERS = 8
TURN_TIMEOUT_S = 10
PAUSE_S = 0.1
START_TIMEOUT_S = 60


@dataclass(slots=True)
class Peak:
    """The most that any one process of a kind has used."""

    memory_mib: float = 0
    descriptors: int = 0

    def sample(self, processes: Iterable[psutil.Process]) -> None:
        """Raise the peak to what these processes use now."""
        for process in processes:
            with suppress(psutil.Error):
                self.memory_mib = max(self.memory_mib, process.memory_info().rss / 2**20)
                self.descriptors = max(self.descriptors, process.num_fds())


def run(emit: Emit, duration_s: float = 60) -> None:
    """Run every attack for `duration_s`."""
    asyncio.run(_run(emit, duration_s))


def run_default(emit: Emit) -> None:
    """Run every attack for 20 s."""
    run(emit, 20)


def run_quick(emit: Emit) -> None:
    """Run every attack for a few seconds."""
    run(emit, 4)


def find_targets(cluster: LocalCluster) -> Targets:
    """Wait for the app, and return the ports of the leader and the first worker."""
    client = cluster.client()
    wait_until(lambda: len(client.tasks.catalog().instances) == len(cluster.worker_ids), START_TIMEOUT_S, "the app")
    leader_id, worker = cluster.wait_leader(), client.nodes.list().nodes[0].node
    master = next(each for each in cluster.config.masters if each.id == leader_id)
    return Targets(
        token=client.tokens.create("mallory"),
        gateway=client.tasks.catalog().instances[worker.id].gateway_address,
        worker_http=worker.http_address,
        worker_grpc=worker.grpc_address,
        master_http=master.http_address,
        master_grpc=master.grpc_address,
        master_peer=master.peer_address,
    )


async def _run(emit: Emit, duration_s: float) -> None:
    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workers=tuple(replace(each, app=f"{__package__}.app:app") for each in config.workers))

    async with Testbed() as testbed:
        cluster = testbed.enter_context(LocalCluster(testbed.directory, change=configure))
        cluster.start()
        cluster.wait_ready()
        targets, client = find_targets(cluster), cluster.client()
        headers = {"Authorization": f"Bearer {client.tokens.create('others')}", "Connection": "close"}
        http = await testbed.enter_async_context(aiohttp.ClientSession(f"http://{targets.gateway}", headers=headers))
        daemons = [psutil.Process(cluster.process(each).process_id) for each in cluster.master_ids + cluster.worker_ids]
        for name, make_floods in ATTACKS.items():
            term, shards, params = client.status().term, client.shards.list().shards, {"attack": name}
            times_ms, failures, daemon, gateway = await _measure(http, daemons, make_floods(targets), duration_s)
            pairs = list(zip(shards, client.shards.list().shards, strict=True))
            unmoved = [(old, new) for old, new in pairs if old.moved_unix_ms == new.moved_unix_ms]
            for failure in set(failures):
                print(f"FAILED during {name}: {failure}", file=sys.stderr)
            emit(OURS, "failed", len(failures), "turns", params)
            emit(OURS, "elections", client.status().term - term, "terms", params)
            emit(OURS, "failovers", sum(old.primary != new.primary for old, new in unmoved), "shards", params)
            emit(OURS, "planned_moves", len(pairs) - len(unmoved), "shards", params)
            emit(OURS, "memory_mib", daemon.memory_mib, "MiB", params)
            emit(OURS, "descriptors", daemon.descriptors, "files", params)
            emit(OURS, "gateway_memory_mib", gateway.memory_mib, "MiB", params)
            emit(OURS, "gateway_descriptors", gateway.descriptors, "files", params)
            emit_quantiles(emit, OURS, "turn_ms", "ms", params, times_ms)


async def _measure(
    http: aiohttp.ClientSession, daemons: list[psutil.Process], floods: list[Flood], duration_s: float
) -> tuple[list[float], list[str], Peak, Peak]:
    """Return the turns' times in ms, their failures, and the peaks of the daemons and of the gateways."""
    times_ms: list[float] = []
    failures: list[str] = []
    daemon_peak = Peak()
    gateway_peak = Peak()
    gateway_processes = gateways(process for daemon in daemons for process in family(daemon))

    async def run_turns() -> None:
        while not attacker.done():
            begun_s = time.perf_counter()
            if failure := await _turn(http, f"user{next(users) % (8 * USERS)}"):
                failures.append(failure)
            times_ms.append((time.perf_counter() - begun_s) * 1_000)
            await asyncio.sleep(PAUSE_S)

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        attacker, users = pool.submit(attack, floods, duration_s), itertools.count()
        turns = asyncio.gather(*(run_turns() for _ in range(USERS)))
        while not turns.done():
            daemon_peak.sample(daemons)
            gateway_peak.sample(gateway_processes)
            await asyncio.wait([turns], timeout=0.5)
        print(f"the attacker's statuses: {dict(attacker.result())}", file=sys.stderr)
        await turns
    return times_ms, failures, daemon_peak, gateway_peak


async def _turn(http: aiohttp.ClientSession, user: str) -> str:
    """Run one turn, and return its failure or ""."""
    path = f"/v1/tasks/turn?user={user}&wait_s={TURN_TIMEOUT_S}"
    try:
        async with asyncio.timeout(TURN_TIMEOUT_S), http.post(path, json={"steps": 3}) as response:
            task = await response.json()
    except (TimeoutError, aiohttp.ClientError) as error:
        return type(error).__name__
    return "" if task.get("state") == "succeeded" else f"{response.status} {task.get('error')}"
