"""What it costs that a shard's replicas confirm each read. Run it with `tools/bench state --scenarios reads`.

The same request is sent with `read confirmed`, as by every client, and `read leased`, which the primary answers alone.
`read_ms` and `reads_per_s` are its latency and throughput. `cpu_ms_per_read` is summed over the three workers.
"""

from __future__ import annotations

import asyncio
import random
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import psutil

from coordinator.api.v1.state_pb2 import ReadRequest
from coordinator.common.config.settings import ClusterConfig
from tools.benchmarks.result import Emit, Params, emit_quantiles
from tools.benchmarks.state.load import Ledger, closed_loop, fill
from tools.benchmarks.state.systems import OurStore, OurSystem, key_of, user_of

CLIENTS = (1, 64)


def measure_reads(emit: Emit, *, replicas: int, numbers: int, load_s: float) -> None:
    """Measure both kinds of read in a new cluster with this many replicas of each shard."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, replicas=replicas))

    async def measure(system: OurSystem) -> None:
        store = system.store()
        try:
            await fill(store, Ledger(), numbers)
            for clients in CLIENTS:
                for kind in ("leased", "confirmed"):
                    params: Params = {"replicas": replicas, "clients": clients, "read": kind}
                    await _measure_kind(emit, system, store, params, numbers=numbers, load_s=load_s)
        finally:
            await store.close()

    with (
        tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory,
        closing(OurSystem(Path(directory), change=change)) as system,
    ):
        system.start()
        asyncio.run(measure(system))


async def _measure_kind(
    emit: Emit, system: OurSystem, store: OurStore, params: Params, *, numbers: int, load_s: float
) -> None:
    rng = random.Random(0)
    workers = [psutil.Process(system.cluster.process(id).process_id) for id in system.cluster.worker_ids]
    is_leased = params["read"] == "leased"
    count = 0

    def cpu_s() -> float:
        return sum(sum(worker.cpu_times()[:2]) for worker in workers)

    async def read() -> int:
        nonlocal count
        number = rng.randrange(numbers)
        request = ReadRequest(user=user_of(number), keys=[key_of(number)], accepts_lease=is_leased)
        await store.client.internal.send_state(request)
        count += 1
        return 1

    before_s = cpu_s()
    rate, taken_ms = await closed_loop(read, int(params["clients"]), load_s, load_s / 8)
    emit(system.name, "reads_per_s", rate, "1/s", params)
    emit(system.name, "cpu_ms_per_read", 1_000 * (cpu_s() - before_s) / count, "ms", params)
    emit_quantiles(emit, system.name, "read_ms", "ms", params, taken_ms)
