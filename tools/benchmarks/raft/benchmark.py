"""Consensus compared with etcd: three real processes each, on the same machine and file system, under the same load.

- `commit_ms`: latency of sequential writes from one client, through the leader and through a follower.
- `commits_per_s`: throughput with 64 and 256 clients through the leader, and with calls that carry many commands.
  The plain rows make one gRPC call per commit in both systems. With `shared client`, our client library batches the
  concurrent calls, which separate client processes cannot do, and etcd still gets one call per commit.
- `leader_failover_s`: time from kill -9 of the leader to the next acknowledged write.
- `clean_stop_s`: on SIGTERM of the leader, the longest gap between acknowledged writes and the time until it exits.
- `memory_mib`: the leader's resident memory, at startup and after the log is filled.
- `catch_up_s`: time from restarting a killed follower that missed the fill until it has applied the whole log.

Systems are measured one at a time, so that they do not compete for two cores. ours.py and etcd.py define the writes.
Rows marked `layer raft` (ours only) measure RaftNode without gRPC, servicers or controllers: three processes, each with
in-process clients (layer.py).
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from tools.benchmarks.raft import layer
from tools.benchmarks.raft.etcd import EtcdCluster
from tools.benchmarks.raft.load import Load, System
from tools.benchmarks.raft.ours import OurCluster
from tools.benchmarks.result import Emit, emit_quantiles
from tools.dev.debian_package import PackageError


@dataclass(frozen=True, slots=True)
class Size:
    """Workload size."""

    latencies: int = 3_000
    load_s: float = 10.0
    fill: int = 100_000
    faults: int = 20


QUICK = Size(latencies=500, load_s=2.0, fill=5_000, faults=3)
FILL_CLIENTS = 256


def run(emit: Emit, size: Size | None = None) -> None:
    """Run the full benchmark (about ten minutes)."""
    size = size or Size()
    makers: list[Callable[[Path], System]] = [OurCluster, EtcdCluster]
    for make in makers:
        with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
            try:
                system = make(Path(directory))
            except PackageError as error:
                print(f"tools/bench: etcd is left out: {error}", file=sys.stderr)
                continue
            asyncio.run(_measure(emit, system, size))
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        asyncio.run(layer.measure(emit, Path(directory), size.latencies, size.load_s))


def run_default(emit: Emit) -> None:
    """Run at about a quarter of the full size."""
    run(emit, Size(latencies=1_000, load_s=3.0, fill=20_000, faults=5))


def run_quick(emit: Emit) -> None:
    """Run a short version (about 90 seconds), with too few samples for a meaningful p99."""
    run(emit, QUICK)


async def _measure(emit: Emit, system: System, size: Size) -> None:
    async with Load(system) as load:
        await _measure_fill(emit, load, size)
        await _measure_load(emit, load, size)
        await _measure_faults(emit, load, size)


async def _measure_fill(emit: Emit, load: Load, size: Size) -> None:
    name, leader, away = load.system.name, await load.leader(), await load.follower()
    emit(name, "memory_mib", _memory_mib(load.system, leader), "MiB", {"entries": 0})
    load.system.process(away).kill()
    await load.fill(leader, FILL_CLIENTS, size.fill)
    emit(name, "memory_mib", _memory_mib(load.system, leader), "MiB", {"entries": size.fill})
    emit(name, "catch_up_s", await load.bring_back(away), "s", {"commands_missed": size.fill})
    load.system.process(away).kill()
    emit(name, "catch_up_s", await load.bring_back(away), "s", {"commands_missed": 0})


def _memory_mib(system: System, member_id: str) -> float:
    return float(psutil.Process(system.process(member_id).process_id).memory_info().rss) / 2**20


async def _measure_load(emit: Emit, load: Load, size: Size) -> None:
    name, leader, follower = load.system.name, await load.leader(), await load.follower()
    for through, member_id in (("leader", leader), ("follower", follower)):
        samples = await load.latencies_ms(member_id, size.latencies)
        emit_quantiles(emit, name, "commit_ms", "ms", {"clients": 1, "through": through}, samples)
    for clients in (64, 256):
        rate = await load.commits_per_s(leader, clients, size.load_s)
        emit(name, "commits_per_s", rate, "1/s", {"clients": clients, "through": "leader"})
        rate = await load.commits_per_s(leader, clients, size.load_s, library=True)
        emit(name, "commits_per_s", rate, "1/s", {"clients": clients, "through": "leader", "call": "shared client"})
    for clients in (1, 8):
        rate = await load.batched_per_s(leader, clients, size.load_s)
        emit(name, "commits_per_s", rate, "1/s", {"clients": clients, "through": "leader", "call": "batch"})


async def _measure_faults(emit: Emit, load: Load, size: Size) -> None:
    name = load.system.name
    failovers = [await load.failover_s() for _ in range(size.faults)]
    emit_quantiles(emit, name, "leader_failover_s", "s", {"cause": "kill -9"}, failovers)
    stops = [await load.clean_stop_s() for _ in range(size.faults)]
    emit_quantiles(emit, name, "clean_stop_s", "s", {"what": "longest without a write"}, [gap for gap, _ in stops])
    emit_quantiles(emit, name, "clean_stop_s", "s", {"what": "process ended"}, [ended for _, ended in stops])
