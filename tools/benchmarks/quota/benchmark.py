"""Quota checks beside the `limits` library on Redis.

- `checks_per_s`: admitted checks from one client process. A *leased* check is `quotas.check`. An *exact* one is a
  reservation and its settlement, each synced to two replicas over TLS. The peer makes one fixed-window call, its
  fastest, to a Redis without persistence. It uses its blocking client for one caller, and its asyncio client for more.
  Leases help only users who are checked several times per second, so there is also a case with many users.
- `overshoot`: admissions beyond a budget that 64 callers exhaust.
- `memory_mib`: the larger of the ledger's two replicas, as distinct users accumulate.
- `calls_per_s`, `primary_cpu_ms`, `reserve_ms_p50`: model calls of 100 instances, with three copies; see ceiling.py.
- With `--trace`, only `sla_share` and `throttled_attempts`; see simulation.py.
"""

from __future__ import annotations

import asyncio
import csv
import sys
import time
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from importlib import import_module
from pathlib import Path

import psutil
import uvloop

from coordinator.api.v1.quota_pb2 import ApplyQuotaRequest, ReserveQuota, SettleQuota
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.model import OPERATIONS_MAX
from tools.benchmarks.quota.ceiling import measure_ceiling
from tools.benchmarks.quota.simulation import QuotaSimulation, Request
from tools.benchmarks.result import OURS, Emit, Params
from tools.benchmarks.tasks.systems import Testbed, our_system
from tools.dev.environment import InstallError
from tools.dev.models import add_packages

Check = Callable[[str], Awaitable[bool]]

CASES = (("exact", 1, 1), ("exact", 64, 50), ("leased", 1, 1), ("leased", 64, 50), ("leased", 64, 100_000))
"""Kind, concurrent callers and users. The last case leaves many slices to return, which would slow a later one."""
LIMITS = "limits==5.8.0"
AMPLE = 10**12
BUDGET = 1_000


def run(emit: Emit, load_s: float = 3, users: int = 1_000_000) -> None:
    """Measure everything but the trace, in about four minutes."""
    try:
        uvloop.run(_measure_peer(emit, load_s))
    except InstallError as error:
        print(f"tools/bench: skipped limits: {error}", file=sys.stderr)
    uvloop.run(_measure_ours(emit, load_s, users))
    uvloop.run(measure_ceiling(emit, load_s))


def run_default(emit: Emit) -> None:
    """Measure with fewer users."""
    run(emit, users=200_000)


def run_quick(emit: Emit) -> None:
    """Measure briefly, with fewer users."""
    run(emit, 1.5, 20_000)


def run_trace(emit: Emit, path: Path) -> None:
    """Simulate a whole Azure LLM inference trace with and without quotas."""
    try:
        with path.open(newline="") as file:
            rows = sorted(
                (datetime.fromisoformat(row["TIMESTAMP"]), int(row["ContextTokens"]), int(row["GeneratedTokens"]))
                for row in csv.DictReader(file)
            )
        if len(rows) < 100 or rows[0][0] == rows[-1][0]:
            raise ValueError("it needs at least 100 requests at different times")
    except (OSError, KeyError, TypeError, ValueError, csv.Error) as error:
        sys.exit(f"tools/bench: cannot read {path}: {error}; use a CSV of TIMESTAMP, ContextTokens, GeneratedTokens")
    requests = [Request((at - rows[0][0]).total_seconds(), prompt, reply) for at, prompt, reply in rows]
    for system in (OURS, "no quotas"):
        simulation = QuotaSimulation(requests, has_quotas=system == OURS)
        params: Params = {"requests": len(requests), "slots": simulation.slots, "clock": "virtual time"}
        emit(system, "sla_share", simulation.sla_share(heavy=False), "share", {**params, "of": "other users"})
        emit(system, "sla_share", simulation.sla_share(heavy=True), "share", {**params, "of": "heavy user"})
        emit(system, "throttled_attempts", simulation.throttled_attempts, "attempts", params)


async def _measure_peer(emit: Emit, load_s: float) -> None:
    add_packages(LIMITS)
    limits = import_module("limits")
    async with Testbed() as testbed:
        url, ample, budget = testbed.start_redis(), limits.parse(f"{AMPLE}/minute"), limits.parse(f"{BUDGET}/day")
        blocking = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url))
        storage = limits.storage.storage_from_string(f"async+{url}", implementation="redispy")
        hit = limits.aio.strategies.FixedWindowRateLimiter(storage).hit

        async def hit_blocking(user: str) -> bool:
            return bool(blocking.hit(ample, user))

        for case in CASES:
            await _measure_rate(emit, "limits", hit_blocking if case[1] == 1 else partial(hit, ample), load_s, *case)
        for kind in ("leased", "exact"):
            await _measure_overshoot(emit, "limits", partial(hit, budget), kind)


async def _measure_ours(emit: Emit, load_s: float, users: int) -> None:
    async with our_system(1) as (system, client):
        quotas = client.quotas

        async def leased(user: str) -> bool:
            return (await quotas.check(user)).allowed

        async def exact(user: str) -> bool:
            if (decision := await quotas.reserve(user, 2)).allowed:
                await quotas.settle(decision.reservation_id, 1)
            return decision.allowed

        checks = {"leased": leased, "exact": exact}
        await quotas.set("user", limits={"requests_per_min": AMPLE, "tokens_per_min": AMPLE})
        for case in CASES:
            await _measure_rate(emit, OURS, checks[case[0]], load_s, *case)
        for kind, check in checks.items():
            await quotas.set("user", kind, limits={"requests_per_day": BUDGET})
            await _measure_overshoot(emit, OURS, check, kind)
        await _measure_memory(
            emit, quotas, [each for name, each in system.processes.items() if name != "master"], users
        )


async def _measure_rate(
    emit: Emit, system: str, check: Check, load_s: float, kind: str, callers: int, users: int
) -> None:
    calls = 0

    async def call() -> None:
        nonlocal calls
        while time.perf_counter() < started_s + load_s:
            calls += 1
            assert await check(f"user{calls % users}")
            if calls % 100 == 0:  # A leased check never suspends, and refills need the event loop.
                await asyncio.sleep(0)

    await asyncio.gather(*(check("warm-up") for _ in range(callers)))
    started_s = time.perf_counter()
    await asyncio.gather(*(call() for _ in range(callers)))
    per_s = calls / (time.perf_counter() - started_s)
    emit(system, "checks_per_s", per_s, "1/s", {"kind": kind, "callers": callers, "users": users})


async def _measure_overshoot(emit: Emit, system: str, check: Check, kind: str) -> None:
    async def exhaust() -> int:
        admitted = 0
        while await check(kind):
            admitted += 1
        return admitted

    admitted = sum(await asyncio.gather(*(exhaust() for _ in range(64))))
    emit(system, "overshoot", admitted - BUDGET, "requests", {"kind": kind, "budget": BUDGET})


async def _measure_memory(emit: Emit, quotas: AsyncQuotasClient, workers: list[psutil.Process], users: int) -> None:
    step, settle = OPERATIONS_MAX // 2, SettleQuota(used={"tokens": 1})
    for done in range(step, users + 1, step):
        request = ApplyQuotaRequest()
        for user in map("visitor{}".format, range(done - step, done)):
            request.operations.add(reservation_id=user, reserve=ReserveQuota(user=user, hold={"tokens": 2}))
            request.operations.add(reservation_id=user, settle=settle)
        assert all(each.allowed for each in (await quotas.router.call("ApplyQuota", request)).decisions)
        if done == step or done % (users // 10) == 0:
            emit(OURS, "memory_mib", max(each.memory_info().rss for each in workers) / 2**20, "MiB", {"users": done})
