"""Measure a cluster whose users each have a thread, a schedule and a waiting task. Each size has a new cluster.

- `signed_up_per_s`: how fast the users were created, by one task each.
- `memory_mib`, `disk_mib`: of all processes and all copies. `memory_each_kib` and `disk_each_kib` are what a user adds.
- `gateway_memory_mib`: the part of that memory in the processes of the workers' ordinary ports.
- `idle_cpu`: at rest, directly after the users were created.
- `list_ms`: one call of a list, or the first load of a page. `incomplete` marks one that failed or lacked shards.
- `restart_s`: from starting all processes after a clean stop, until a user of each shard has had a turn.
- `failover_s`: from kill -9 of a worker, until a user of each of its shards has had a turn.
- `turn_ms`: five turns a second of other users, while no schedule is due and while all are; see rush.py.
- `greetings_per_s`, `greeted_percent`: how fast those schedules ran, and how many had run at the time limit.
- `failed`: a size that was not measured to its end. The reason goes to standard error.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence

from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.turn.benchmark import reporting_failure, scratch
from tools.benchmarks.turn.systems import TurnError
from tools.benchmarks.users import lists, rush
from tools.benchmarks.users.fleet import Fleet, running

RUSH_S_MAX = 150


def run(emit: Emit) -> None:
    """Measure up to 100,000 users."""
    run_sizes(emit, [1_000, 10_000, 100_000], rest_s=30)


def run_default(emit: Emit) -> None:
    """Measure 10,000 users."""
    run_sizes(emit, [10_000], rest_s=10)


def run_quick(emit: Emit) -> None:
    """Measure 1,000 users. Buffers and caches outweigh so few, so their memory and disk space mean little."""
    run_sizes(emit, [1_000], rest_s=2)


def run_sizes(emit: Emit, counts: Sequence[int], *, rest_s: float) -> None:
    """Measure each number of users."""
    for count in counts:
        with reporting_failure(emit, OURS, {"users": count}):
            asyncio.run(_measure(emit, count, rest_s))


async def _measure(emit: Emit, count: int, rest_s: float) -> None:
    with scratch() as directory:
        async with running(directory) as fleet:
            await measure_growth(emit, fleet, count, rest_s)
            await lists.time_lists(emit, fleet, {"users": count, "when": "at rest"})
            await lists.time_pages(emit, fleet, {"users": count, "when": "at rest"})
            await measure_restart(emit, fleet, count)
            await lists.time_lists(emit, fleet, {"users": count, "when": "after the restart"})
            await measure_failover(emit, fleet, count)
            await rush.measure(emit, fleet, count, RUSH_S_MAX)  # Last, because it may leave a backlog.


async def measure_growth(emit: Emit, fleet: Fleet, count: int, rest_s: float) -> None:
    """Create the users, and emit what they cost at rest."""
    params = {"users": count}
    empty_bytes = {"memory": fleet.memory_bytes(), "disk": fleet.disk_bytes()}
    begun_s = time.perf_counter()
    await fleet.populate(count)
    emit(OURS, "signed_up_per_s", count / (time.perf_counter() - begun_s), "1/s", params)

    await fleet.wait_until(fleet.is_whole)
    before_s = fleet.cpu_s()
    await asyncio.sleep(rest_s)
    emit(OURS, "idle_cpu", 100 * (fleet.cpu_s() - before_s) / rest_s, "% core", params)
    for name, size_bytes in {"memory": fleet.memory_bytes(), "disk": fleet.disk_bytes()}.items():
        emit(OURS, f"{name}_mib", size_bytes / 2**20, "MiB", params)
        emit(OURS, f"{name}_each_kib", (size_bytes - empty_bytes[name]) / count / 2**10, "KiB", params)
    emit(OURS, "gateway_memory_mib", fleet.gateway_memory_bytes() / 2**20, "MiB", params)


async def measure_restart(emit: Emit, fleet: Fleet, count: int) -> None:
    """Stop and start every process. Raises TurnError."""
    users = await fleet.one_user_per_shard(count)
    killed = await asyncio.to_thread(fleet.cluster.stop)
    if killed:
        raise TurnError(f"{', '.join(killed)} did not stop in time")
    begun_s = time.perf_counter()
    fleet.cluster.start()
    await _take_turns(fleet, users)
    emit(OURS, "restart_s", time.perf_counter() - begun_s, "s", {"users": count})


async def measure_failover(emit: Emit, fleet: Fleet, count: int) -> None:
    """Kill the worker that owns the most shards, and then bring it back."""
    await fleet.wait_until(fleet.is_whole)
    primaries = await fleet.one_user_per_shard(count)
    victim = max(fleet.cluster.worker_ids, key=list(primaries.values()).count)
    begun_s = time.perf_counter()
    fleet.cluster.kill(victim)
    await _take_turns(fleet, [user for user, primary in primaries.items() if primary == victim])
    emit(OURS, "failover_s", time.perf_counter() - begun_s, "s", {"users": count})
    fleet.cluster.start()
    await fleet.wait_until(fleet.is_whole)


async def _take_turns(fleet: Fleet, users: Iterable[str]) -> None:
    await asyncio.gather(*map(fleet.turn_ms, users))
