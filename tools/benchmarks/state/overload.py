"""Put goodput under overload, as a share of the best rate with fewer callers on equally many connections.

Each caller sends its next put as soon as the last one ends. 8,000 callers are several times as many as saturate the
cluster. On one client they exercise its back pressure; on 32, the windows have to adapt to each other.
`overload_epoch_changes` counts the shards that failed over or lost a replica.
"""

from __future__ import annotations

import asyncio
import random
import time

import psutil

from tools.benchmarks.result import Emit, Params
from tools.benchmarks.state.load import value_of
from tools.benchmarks.state.systems import NotAcknowledged, OurSystem, Store, close_all

PEAK_CALLERS = (64, 640, 2_560)
"""32 connections need more callers than one does to fill their batches."""
OVERLOAD_CALLERS = 8_000
CONNECTIONS = (1, 32)


async def measure_overload(emit: Emit, system: OurSystem, numbers: int, load_s: float) -> None:
    """For each number of connections, measure the peak for `load_s` per step, then the overload 2.5 times as long."""
    cluster = system.cluster

    def epochs() -> set[tuple[int, int]]:
        return {(shard.id, shard.epoch) for shard in cluster.client().shards.list().shards}

    for connections in CONNECTIONS:
        # Each connection batches its own calls, so more of them have a lower peak even without overload.
        peak = 0.0
        for callers in PEAK_CALLERS:
            rate, _ = await _run_callers(system, numbers, callers, connections, load_s)
            peak = max(peak, rate)
        params: Params = {"clients": OVERLOAD_CALLERS, "connections": connections}
        before = await asyncio.to_thread(epochs)
        rate, failed = await _run_callers(system, numbers, OVERLOAD_CALLERS, connections, 2.5 * load_s)
        memory = max(psutil.Process(cluster.process(id).process_id).memory_info().rss for id in cluster.worker_ids)
        emit(system.name, "puts_per_s", rate, "1/s", params)
        emit(system.name, "overload_peak_per_s", peak, "1/s", params)
        emit(system.name, "overload_goodput_share", rate / peak, "ratio", params)
        emit(system.name, "failed_requests", failed, "count", params)
        emit(system.name, "overload_epoch_changes", len(await asyncio.to_thread(epochs) - before), "count", params)
        emit(system.name, "memory_mib", memory / 2**20, "MiB", params)


async def _run_callers(
    system: OurSystem, numbers: int, callers: int, connections: int, seconds: float
) -> tuple[float, int]:
    """Return the acknowledged puts per second, including the time to drain, and the number of failed puts."""
    stores, rng = [system.store() for _ in range(connections)], random.Random(callers)
    acknowledged = failed = 0

    async def call(store: Store, end_s: float) -> None:
        nonlocal acknowledged, failed
        while time.perf_counter() < end_s:
            try:
                await store.put(rng.randrange(numbers), value_of(acknowledged))
                acknowledged += 1
            except NotAcknowledged:
                failed += 1

    try:
        for store in stores:
            await store.get_many(range(0, 500, 10))  # Connect to all workers.
        begin_s = time.perf_counter()
        await asyncio.gather(*(call(stores[number % connections], begin_s + seconds) for number in range(callers)))
        return acknowledged / (time.perf_counter() - begin_s), failed
    finally:
        await close_all(stores)
