"""Tasks beside Celery, Dramatiq and taskiq on Redis, and procrastinate on PostgreSQL.

- `tasks_per_s`: empty tasks, from the first submission to the last handler call. One client makes one call per task,
  100 at a time if its library is async. `cpu_per_task_us` splits the cost by process.
- `start_ms`: from the submit call to the first line of the handler, at 50 tasks per second.
- `lost_tasks`: accepted tasks without a stored result. No faults are injected.
- `start_ms` of P0 and `workers_growth_mib`: before and after background tasks are queued.
- `pick_per_s`: the decisions of each balancer, without I/O.
- With `--trace`, only `sla_share`, `start_ms` and `finish_ms` per balancer; see `run_trace`.

Every system has two handler processes and the same `slots` in total. Handlers are async where that is native.
Redis has no persistence. PostgreSQL syncs one copy, and we two. Only ours uses TLS. Everything shares
one machine. The peers' settings are in peers.py.
"""

from __future__ import annotations

import asyncio
import csv
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from statistics import fmean

import uvloop

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS
from coordinator.fleet.tasks.balancing.pool import PoolBalancer, RouteRequest
from coordinator.fleet.tasks.model import CLASSES
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.tasks.app import SLOWDOWN
from tools.benchmarks.tasks.peers import PEERS, PROCESSES
from tools.benchmarks.tasks.sink import TIMEOUT_S, HandlerCall, Sink
from tools.benchmarks.tasks.systems import System, our_system, peer_system
from tools.dev.environment import InstallError

PACED_PER_S = 50
CALLS = 100
UNSTARTED_MAX = 1_000
TRACE_REQUESTS = 800
TRACE_PER_S = 200
TRACE_UTILIZATION = 0.7


@dataclass(frozen=True, slots=True)
class Size:
    """Workload size."""

    slots_per_process: tuple[int, ...] = (16, 1)
    load_s: float = 3.0
    paced_tasks: int = 250
    backlog: int = 100_000


def run(emit: Emit, size: Size | None = None) -> None:
    """Measure everything but the trace, in about four minutes."""
    size = size or Size()
    for slots in size.slots_per_process:
        uvloop.run(_measure_ours(emit, slots, size))
        for name in PEERS:
            _run_or_skip(name, _measure_peer(emit, name, slots, size))
    uvloop.run(_measure_backlog(emit, size))
    _measure_picks(emit)


def run_default(emit: Emit) -> None:
    """Measure with shorter loads and a smaller backlog."""
    run(emit, Size(load_s=2.0, paced_tasks=150, backlog=20_000))


def run_quick(emit: Emit) -> None:
    """Check that everything runs. There are too few samples for a p99."""
    run(emit, Size(slots_per_process=(16,), load_s=0.3, paced_tasks=20, backlog=2_000))


def run_trace(emit: Emit, path: Path) -> None:
    """Send the start of an Azure LLM inference trace through each balancer, on three instances of which one is slow.

    Arrivals are sped up to TRACE_PER_S; SLAs are not scaled. Service time is proportional to the tokens. The trace has
    no classes or users, so requests take them in turn.
    """
    try:
        with path.open(newline="") as file:
            rows = list(islice(csv.DictReader(file), TRACE_REQUESTS))
        times = sorted(datetime.fromisoformat(row["TIMESTAMP"]) for row in rows)
        tokens = [int(row["ContextTokens"]) + int(row["GeneratedTokens"]) for row in rows]
        offsets_s = [(each - times[0]) / (times[-1] - times[0]) * len(rows) / TRACE_PER_S for each in times]
        mean = fmean(tokens)
        sizes = [each / mean for each in tokens]
    except (OSError, KeyError, TypeError, ValueError, ZeroDivisionError, csv.Error) as error:
        sys.exit(f"tools/bench: cannot read {path}: {error}; use a CSV of TIMESTAMP, ContextTokens, GeneratedTokens")
    uvloop.run(_measure_trace(emit, offsets_s, sizes))


def _run_or_skip(name: str, measurement: Coroutine[None, None, None]) -> None:
    try:
        uvloop.run(measurement)
    except InstallError as error:
        print(f"tools/bench: skipped {name}: {error}", file=sys.stderr)


async def _measure_ours(emit: Emit, slots: int, size: Size) -> None:
    async with our_system(slots) as (system, _):
        await _measure(emit, system, {"slots": PROCESSES * slots}, size)


async def _measure_peer(emit: Emit, name: str, slots: int, size: Size) -> None:
    async with peer_system(name, slots) as system:
        await _measure(emit, system, {"slots": PROCESSES * slots}, size)


async def _measure(emit: Emit, system: System, params: Params, size: Size) -> None:
    warm_up = await _warm_up(system)
    emit_quantiles(emit, system.name, "start_ms", "ms", params, await _start_ms(system.sink, system.submit, size))

    before_s, begin_s, sent = system.cpu_s(), time.monotonic(), 0
    while time.monotonic() < begin_s + size.load_s:
        await asyncio.gather(*map(system.submit, range(sent, sent + CALLS)))
        sent += CALLS
        await system.sink.wait(sent - UNSTARTED_MAX)
    runs = await system.sink.take(sent)
    emit(system.name, "tasks_per_s", len(runs) / (max(each.finish_s for each in runs) - begin_s), "1/s", params)
    for name, used_s in system.cpu_s().items():
        used_us = 1e6 * (used_s - before_s.get(name, 0))
        emit(system.name, "cpu_per_task_us", used_us / sent, "us", {**params, "process": name})
    await asyncio.sleep(0.5)  # The last results are still being stored.
    emit(system.name, "lost_tasks", warm_up + size.paced_tasks + sent - await system.results(), "tasks", params)


async def _warm_up(system: System) -> int:
    """Submit tasks until every handler process has run some, and return how many."""
    seen: set[int] = set()
    sent, deadline_s = 0, time.monotonic() + TIMEOUT_S
    while len(seen) < PROCESSES:
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"only {len(seen)} of {PROCESSES} handler processes of {system.name} ran a task")
        await asyncio.gather(*map(system.submit, range(CALLS)))
        sent += CALLS
        seen |= {each.process_id for each in await system.sink.take(CALLS)}
    await asyncio.sleep(0.2)  # Keep the last acknowledgements out of the first measurement.
    return sent


async def _submit_at(
    sink: Sink, submit: Callable[[int], Awaitable[object]], offsets_s: Sequence[float]
) -> list[HandlerCall]:
    """Submit on schedule without waiting for earlier calls. Return the runs, with times since their submission."""
    sent_s: dict[int, float] = {}

    async def send(number: int) -> None:
        sent_s[number] = time.monotonic()
        await submit(number)

    begin_s = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for number, offset_s in enumerate(offsets_s):
            await asyncio.sleep(begin_s + offset_s - time.monotonic())
            group.create_task(send(number))
    return [
        HandlerCall(number, process_id, start_s - sent_s[number], finish_s - sent_s[number])
        for number, process_id, start_s, finish_s in await sink.take(len(offsets_s))
    ]


async def _start_ms(sink: Sink, submit: Callable[[int], Awaitable[object]], size: Size) -> list[float]:
    runs = await _submit_at(sink, submit, [number / PACED_PER_S for number in range(size.paced_tasks)])
    return [1_000 * each.start_s for each in runs]


async def _measure_backlog(emit: Emit, size: Size) -> None:
    """Measure P0 while the backlog drains at the default rate limit. No slots are reserved."""
    async with our_system(16) as (system, client):

        async def submit(number: int) -> None:
            await client.tasks.submit("record", {"number": number}, priority="P0")

        await _warm_up(system)
        resident_mib, workers = [], [each for name, each in system.processes.items() if name != "master"]
        for backlog in (0, size.backlog):
            # The margin covers the tasks that start during the measurement.
            while backlog and (await client.pools.list())[0].waiting < backlog + 1_000:
                for outcome in await client.tasks.submit_many({"name": "background"} for _ in range(1_000)):
                    if isinstance(outcome, Exception):
                        raise outcome
            params: Params = {"class": "P0", "waiting": backlog}
            emit_quantiles(emit, OURS, "start_ms", "ms", params, await _start_ms(system.sink, submit, size))
            resident_mib.append(sum(each.memory_info().rss for each in workers) / 2**20)
        growth_mib = resident_mib[1] - resident_mib[0]
        emit(OURS, "workers_growth_mib", growth_mib, "MiB", {"waiting": size.backlog})


def _measure_picks(emit: Emit) -> None:
    requests = [RouteRequest(f"user-{number}") for number in range(2_000)]
    for instances in (10, 100):
        free = {f"w{number}": number % 8 for number in range(instances)}
        for name in ALGORITHMS:
            balancer = PoolBalancer(Random(0), PoolSettings(slow_start_s=0))
            for instance in free:
                balancer.update(instance, InstanceStatus(health="healthy", slots=10), 0)
                balancer.record(instance, 100, True, 0)
            begin_s = time.perf_counter()
            for request in requests:
                balancer.pick(name, free, request, 1)
            rate = len(requests) / (time.perf_counter() - begin_s)
            emit(OURS, "pick_per_s", rate, "1/s", {"balancer": name, "instances": instances})


async def _measure_trace(emit: Emit, offsets_s: Sequence[float], sizes: Sequence[float]) -> None:
    """Send requests whose `sizes` are multiples of the mean service time."""
    slots, workers, classes = 8, 3, list(CLASSES.values())
    mean_s = TRACE_UTILIZATION * slots * (workers - 1 + 1 / SLOWDOWN) / TRACE_PER_S
    pools = tuple(PoolSettings(name, balancer=name, slow_start_s=0) for name in ALGORITHMS)  # type: ignore[arg-type]
    async with our_system(slots, app="trace_app", workers=workers, pools=pools) as (system, client):
        slow_pid = system.processes["worker 1"].pid

        async def submit(name: str, number: int) -> None:
            arguments = {"number": number, "service_s": mean_s * sizes[number], "slow_worker_pid": slow_pid}
            priority = classes[number % len(classes)].name
            await client.tasks.submit(name, arguments, user=f"user-{number % 100}", priority=priority)

        for name in ALGORITHMS:
            runs = await _submit_at(system.sink, partial(submit, name), offsets_s)
            params = {"balancer": name}
            emit_quantiles(emit, OURS, "start_ms", "ms", params, [1_000 * each.start_s for each in runs])
            emit_quantiles(emit, OURS, "finish_ms", "ms", params, [1_000 * each.finish_s for each in runs])
            emit(OURS, "lost_tasks", len(sizes) - len({each.number for each in runs}), "tasks", params)
            for index, task_class in enumerate(classes[: len(sizes)]):
                in_time = {each.number for each in runs if each.start_s <= task_class.sla_s}
                share = fmean(number in in_time for number in range(index, len(sizes), len(classes)))
                emit(OURS, "sla_share", share, "share", {**params, "class": task_class.name})
