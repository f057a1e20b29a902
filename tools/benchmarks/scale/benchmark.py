"""Failed requests and the masters' load with many shard workers. There is no peer.

Up to 1,000 workers that speak the session protocol but store nothing hold 16,384 shards (protocol.py). With three real
masters, they go through start-up, a rolling restart and kills. Results also go to standard error as they are
measured. `fleet` measures real instances.

To bound the run time, the rolling restart covers all masters but only as many workers as fit in its time.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import tempfile
import time
from pathlib import Path

import psutil
import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.scale.protocol import ProtocolFleet
from tools.benchmarks.scale.scenario import Scenario

START_TIMEOUT_S = 600.0


def run(emit: Emit) -> None:
    """Measure the cluster at full size."""
    _measure(emit, workers=1_000, shards=16_384, restart_s=25, kill_interval_s=15)


def run_default(emit: Emit) -> None:
    """Measure a cluster of medium size."""
    _measure(emit, workers=200, shards=4_096, restart_s=8, kill_interval_s=8)


def run_quick(emit: Emit) -> None:
    """Measure a small cluster, to check the benchmark. Kills are too short for a request to time out."""
    _measure(emit, workers=50, shards=1_024, restart_s=3, kill_interval_s=3)


def _measure(emit: Emit, *, workers: int, shards: int, restart_s: float, kill_interval_s: float) -> None:
    def report(phase: str, metric: str, value: float, unit: str) -> None:
        print(f"{workers} workers, {phase}: {metric} = {value:.6g} {unit}", file=sys.stderr, flush=True)
        emit(OURS, metric, value, unit, {"fleet": "protocol", "workers": workers, "phase": phase})

    async def run_phases(directory: Path) -> None:
        fleet = ProtocolFleet(directory, workers=workers, shards=shards)
        scenario = Scenario(fleet, report)
        with fleet.cluster:
            async with scenario.connected():
                async with scenario.phase("start"), asyncio.timeout(START_TIMEOUT_S):
                    await fleet.start(scenario.client, fleet.worker_ids)
                    await scenario.wait_until_whole(fleet.worker_ids)
                async with scenario.phase("steady"), scenario.load("steady"):
                    await _measure_usage(fleet, scenario, kill_interval_s)
                async with scenario.phase("rolling restart"), scenario.load("rolling restart"):
                    await _restart(fleet, scenario, restart_s)
                async with scenario.phase("kills"), scenario.load("kills"):
                    await scenario.kill_worker(fleet.worker_ids[0], kill_interval_s)
                    await scenario.kill_worker(fleet.worker_ids[-1], kill_interval_s)
                    await scenario.kill_leader(kill_interval_s)
                async with scenario.phase("recovery without load"), asyncio.timeout(START_TIMEOUT_S):
                    await scenario.wait_until_serving()

    raise_open_file_limit()
    gc.set_threshold(50_000, 5, 1_000)  # A full collection would pause every protocol worker at once.
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        uvloop.run(run_phases(Path(directory)))


async def _measure_usage(fleet: ProtocolFleet, scenario: Scenario, duration_s: float) -> None:
    leader = psutil.Process(fleet.cluster.process(await scenario.leader()).process_id)
    leader.cpu_percent()
    psutil.cpu_percent()
    await asyncio.sleep(duration_s)
    scenario.report("steady", "leader_cpu", leader.cpu_percent(), "% of a core")
    scenario.report("steady", "machine_cpu", psutil.cpu_percent(), "%")
    scenario.report("steady", "leader_memory_mib", leader.memory_info().rss / 2**20, "MiB")
    started_s = time.monotonic()
    await scenario.client.status()
    scenario.report("steady", "status_ms", (time.monotonic() - started_s) * 1_000, "ms")


async def _restart(fleet: ProtocolFleet, scenario: Scenario, duration_s: float) -> None:
    await scenario.restart_masters()
    end_s = time.monotonic() + duration_s
    restarted = 0
    for wave in fleet.waves:
        await asyncio.gather(*map(fleet.stop, wave))
        await scenario.recover(wave)
        restarted += len(wave)
        if time.monotonic() >= end_s:
            break
    scenario.report("rolling restart", "restarted", restarted, "workers")
