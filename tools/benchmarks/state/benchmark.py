"""User state compared with Redis Cluster: single puts and gets from 1 and 64 clients, and batches.

- `put_ms`, `get_ms`: call latency with one client and with 64 concurrent clients. Values are 200 bytes.
- `puts_per_s`, `gets_per_s`: throughput of the same runs. `call batch` sends 500 operations per call (Redis: pipeline).
- `overload_*`: ours only, with far more puts than the cluster can serve; see overload.py.
- With `shards`: ours only, at 64 and 1,024 shards. `idle_cpu_percent` (of one core) and `cpu_ms_per_put` are summed
  over the three workers; `memory_mib` is the largest worker's resident memory after the load.
- `--scenarios reads` measures instead what the confirmation of a read costs; see reads.py.

We acknowledge a write once it is synced to two workers' disks. `redis` acknowledges from one process's memory.
`redis-durable` syncs its log on every write and waits for the replica, which is comparable to ours. We use mutual TLS;
Redis uses plaintext. Clients run in this process and share the machine with the servers.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import psutil

from coordinator.common.config.settings import ClusterConfig
from tools.benchmarks.result import Emit, Params, emit_quantiles
from tools.benchmarks.state.load import BATCH, Ledger, closed_loop, fill, value_of
from tools.benchmarks.state.overload import measure_overload
from tools.benchmarks.state.reads import measure_reads
from tools.benchmarks.state.redis_cluster import RedisSystem
from tools.benchmarks.state.systems import OurSystem, Store, System
from tools.dev.debian_package import PackageError


@dataclass(frozen=True, slots=True)
class Size:
    """Workload size."""

    numbers: int = 20_000
    load_s: float = 8.0
    warm_up_s: float = 1.0
    shard_counts: tuple[int, ...] = (64, 1_024)


QUICK = Size(numbers=2_000, load_s=1.5, warm_up_s=0.5, shard_counts=(64,))
CLIENTS = (1, 64)
BATCH_CLIENTS = (1, 4)
START_TIMEOUT_S = 180.0
SCENARIOS = ("redis", "reads")
DEFAULT_SCENARIOS = ("redis",)


def run(emit: Emit, size: Size | None = None, scenarios: Sequence[str] = DEFAULT_SCENARIOS) -> None:
    """Run the full benchmark."""
    size = size or Size()
    if "redis" in scenarios:
        _compare_with_redis(emit, size)
    if "reads" in scenarios:
        for replicas in (2, 3):
            measure_reads(emit, replicas=replicas, numbers=size.numbers, load_s=size.load_s)


def _compare_with_redis(emit: Emit, size: Size) -> None:
    makers: list[Callable[[Path], System]] = [OurSystem, RedisSystem, partial(RedisSystem, is_durable=True)]
    for make in makers:
        with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
            try:
                system = make(Path(directory))
            except PackageError as error:
                print(f"tools/bench: Redis is left out: {error}", file=sys.stderr)
                continue
            try:
                system.start()
                asyncio.run(_measure(emit, system, size))
                if isinstance(system, OurSystem):
                    asyncio.run(measure_overload(emit, system, size.numbers, size.load_s))
            finally:
                system.close()
    for shards in size.shard_counts:
        measure_shard_count(emit, size, shards)


def measure_shard_count(emit: Emit, size: Size, shards: int) -> None:
    """Measure idle CPU, put throughput and memory in a new cluster with this many shards."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=shards))

    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        system = OurSystem(Path(directory), change=change)
        try:
            system.cluster.start()
            system.cluster.wait_ready(START_TIMEOUT_S)
            asyncio.run(_measure_workers(emit, system, size, {"shards": shards}))
        finally:
            system.close()


async def _measure_workers(emit: Emit, system: OurSystem, size: Size, params: Params) -> None:
    workers = [psutil.Process(system.cluster.process(id).process_id) for id in system.cluster.worker_ids]
    store, ledger, rng = system.store(), Ledger(), random.Random(0)

    def cpu_s() -> float:
        return sum(times.user + times.system for times in map(psutil.Process.cpu_times, workers))

    async def put() -> int:
        await store.put(rng.randrange(size.numbers), value_of(ledger.next()))
        return 1

    try:
        await asyncio.sleep(size.load_s / 2)  # Let the first statistics reports and the scrub's survey finish.
        before_s = cpu_s()
        await asyncio.sleep(size.load_s)
        emit(system.name, "idle_cpu_percent", 100 * (cpu_s() - before_s) / size.load_s, "%", params)
        await fill(store, ledger, size.numbers)
        before_s, puts_before = cpu_s(), ledger.counter
        # Run longer than elsewhere, so that deferred flushes are included in the cost.
        rate, _ = await closed_loop(put, max(CLIENTS), 4 * size.load_s, size.warm_up_s)
        emit(system.name, "puts_per_s", rate, "1/s", {**params, "clients": max(CLIENTS)})
        emit(system.name, "cpu_ms_per_put", 1_000 * (cpu_s() - before_s) / (ledger.counter - puts_before), "ms", params)
        emit(system.name, "memory_mib", max(worker.memory_info().rss for worker in workers) / 2**20, "MiB", params)
    finally:
        await store.close()


def run_default(emit: Emit, scenarios: Sequence[str] = DEFAULT_SCENARIOS) -> None:
    """Measure each case for half as long, and leave out the cluster of 1,024 shards."""
    run(emit, Size(numbers=10_000, load_s=4.0, shard_counts=(64,)), scenarios)


def run_quick(emit: Emit, scenarios: Sequence[str] = DEFAULT_SCENARIOS) -> None:
    """Run a short version (about a minute), with too few samples for a meaningful p99."""
    run(emit, QUICK, scenarios)


async def _measure(emit: Emit, system: System, size: Size) -> None:
    store, ledger = system.store(), Ledger()
    try:
        await fill(store, ledger, size.numbers)
        for clients in CLIENTS:
            await _measure_calls(emit, system.name, store, ledger, size, clients)
        for clients in BATCH_CLIENTS:
            await _measure_batches(emit, system.name, store, ledger, size, clients)
    finally:
        await store.close()


async def _measure_calls(emit: Emit, name: str, store: Store, ledger: Ledger, size: Size, clients: int) -> None:
    rng = random.Random(clients)

    async def put() -> int:
        await store.put(rng.randrange(size.numbers), value_of(ledger.next()))
        return 1

    async def get() -> int:
        await store.get(rng.randrange(size.numbers))
        return 1

    params: Params = {"clients": clients}
    for what, work in (("put", put), ("get", get)):
        rate, taken_ms = await closed_loop(work, clients, size.load_s, size.warm_up_s)
        emit(name, f"{what}s_per_s", rate, "1/s", params)
        emit_quantiles(emit, name, f"{what}_ms", "ms", params, taken_ms)


async def _measure_batches(emit: Emit, name: str, store: Store, ledger: Ledger, size: Size, clients: int) -> None:
    rng = random.Random(clients)

    async def put() -> int:
        await store.put_many([(rng.randrange(size.numbers), value_of(ledger.next())) for _ in range(BATCH)])
        return BATCH

    async def get() -> int:
        await store.get_many([rng.randrange(size.numbers) for _ in range(BATCH)])
        return BATCH

    params: Params = {"clients": clients, "call": "batch"}
    for what, work in (("put", put), ("get", get)):
        if what == "get" and "durable" in name:
            continue  # Durability does not affect reads.
        rate, taken_ms = await closed_loop(work, clients, size.load_s, size.warm_up_s)
        emit(name, f"{what}s_per_s", rate, "1/s", params)
        emit_quantiles(emit, name, f"{what}_ms", "ms", params, taken_ms)
