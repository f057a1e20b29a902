"""Failed requests and master load in large clusters on this machine. There is no peer.

- `instances`: 50 and then 100 real workers, all but four stateless, run tasks for 500 users (instances.py).
- `protocol`: 1,000 workers that speak the session protocol but store nothing hold 16,384 shards (protocol.py).

All have three real masters, and go through start-up, a rolling restart and kills (scenario.py). The targets are no
failed request and no unplanned election. Results also go to standard error as they are measured.
"""

from __future__ import annotations

import gc
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scale.instances import Instances
from tools.benchmarks.scale.protocol import ProtocolFleet
from tools.benchmarks.scale.scenario import Fleet, Scenario


def run(emit: Emit) -> None:
    """Measure the clusters at full size. Needs an idle machine with memory for 100 instances, and over two cores."""

    async def both() -> None:  # On one event loop, because gRPC may complete calls after their channel has closed.
        await measure(emit, partial(ProtocolFleet, workers=1_000, shards=16_384), restart_s=25, kill_interval_s=15)
        for workers in (50, 100):
            await measure(emit, partial(Instances, workers=workers, users=500), restart_s=50, kill_interval_s=15)

    uvloop.run(both())


def run_default(emit: Emit) -> None:
    """Measure two clusters of medium size."""

    async def both() -> None:
        await measure(emit, partial(ProtocolFleet, workers=200, shards=4_096), restart_s=8, kill_interval_s=8)
        await measure(emit, partial(Instances, workers=12, users=500), restart_s=15, kill_interval_s=12)

    uvloop.run(both())


def run_quick(emit: Emit) -> None:
    """Measure two small clusters, to check the benchmark. Kills are too short for a request to time out."""

    async def both() -> None:
        await measure(emit, partial(ProtocolFleet, workers=50, shards=1_024), restart_s=3, kill_interval_s=3)
        await measure(emit, partial(Instances, workers=6, users=100), restart_s=6, kill_interval_s=3)

    uvloop.run(both())


async def measure(emit: Emit, create: Callable[[Path], Fleet], *, restart_s: float, kill_interval_s: float) -> None:
    """Run the scenario on one cluster."""
    raise_open_file_limit()
    gc.set_threshold(50_000, 5, 1_000)  # A full collection would pause every protocol worker at once.
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        fleet = create(Path(directory))

        def report(phase: str, metric: str, value: float, unit: str) -> None:
            print(
                f"{fleet.name} {len(fleet.worker_ids)}, {phase}: {metric} = {value:.6g} {unit}",
                file=sys.stderr,
                flush=True,
            )
            emit(OURS, metric, value, unit, {"fleet": fleet.name, "workers": len(fleet.worker_ids), "phase": phase})

        with fleet.cluster:
            await Scenario(fleet, report).run(restart_s, kill_interval_s)
