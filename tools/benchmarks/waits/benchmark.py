"""Measure waits, on the systems of `tools/bench turn`.

- `signal_ms`: from a signal to the handler continuing, in memory and parked. The systems alternate; see signals.py.
- `slots_used`, `idle_cpu`, `memory_each_kib`, `memory_marginal_kib`, `created_per_s`: our cost of waiting tasks and
  schedules; see idle.py.
- `failover_s`, `lost`: the same after kill -9 of a worker that owns some of them.
- `failed`: a case that has no result. The reason goes to standard error.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

import aiohttp

from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.benchmarks.tasks.systems import Testbed
from tools.benchmarks.turn.benchmark import reporting_failure
from tools.benchmarks.turn.systems import launch_cluster
from tools.benchmarks.waits.idle import Fleet
from tools.benchmarks.waits.signals import APPS, SYSTEMS, Begin

__all__ = ["SYSTEMS", "run", "run_default", "run_quick"]

WARM_UP_SIGNALS = 12
SETTLE_S = 0.03
"""Keeps the work of starting one wait, or of ending another, out of a signal's time."""
PARKED_AFTER_S = 7
SIGNALS_TIMEOUT_S = 300


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much to measure."""

    signals: int
    """For each system, in memory and again parked."""
    idle: int
    """Waiting tasks, and as many schedules; a multiple of twice `idle.BATCH`."""
    rest_s: float
    """How long idle CPU time is counted. A minute includes one round of the collectors."""


FULL = Sizes(signals=200, idle=100_000, rest_s=60)
QUICK = Sizes(signals=20, idle=1_000, rest_s=2)


def run(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS), sizes: Sizes = FULL) -> None:
    """Run all measurements. The first run installs Restate."""
    with reporting_failure(emit, OURS, {"stage": "signals"}):
        asyncio.run(time_signals(emit, systems, sizes.signals))
    if OURS in systems:
        with reporting_failure(emit, OURS, {"stage": "idle"}):
            asyncio.run(hold_idle(emit, sizes))


def run_default(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS)) -> None:
    """Measure with fewer signals and waiting tasks."""
    run(emit, systems, Sizes(signals=100, idle=5_000, rest_s=10))


def run_quick(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS)) -> None:
    """Run every measurement briefly. Buffers and caches outweigh so few tasks, so their memory means little."""
    run(emit, systems, QUICK)


async def time_signals(emit: Emit, systems: Sequence[str], count: int) -> None:
    """Measure `signal_ms`. Raises TurnError."""
    async with AsyncExitStack() as stack:
        http, begins = await stack.enter_async_context(aiohttp.ClientSession()), dict[str, Begin]()
        for name in systems:
            with reporting_failure(emit, name, {"stage": "start"}):
                begins[name] = await SYSTEMS[name](await stack.enter_async_context(Testbed()), http)
        times_ms, total = defaultdict[tuple[str, str], list[float]](list), WARM_UP_SIGNALS + count
        async with asyncio.timeout(SIGNALS_TIMEOUT_S):
            for number in range(total):
                for name, begin in begins.items():
                    waiter = await begin(number)
                    await asyncio.sleep(SETTLE_S)
                    times_ms[name, "in memory"].append(await waiter.time_ms(is_parked=False))
            parked = [(name, await begin(total + number)) for number in range(total) for name, begin in begins.items()]
            await asyncio.sleep(PARKED_AFTER_S)
            for name, waiter in parked:
                await asyncio.sleep(SETTLE_S)
                times_ms[name, "parked"].append(await waiter.time_ms(is_parked=True))
    for (name, wait), samples in times_ms.items():
        emit_quantiles(emit, name, "signal_ms", "ms", {"wait": wait}, samples[WARM_UP_SIGNALS:])


async def hold_idle(emit: Emit, sizes: Sizes) -> None:
    """Measure waiting tasks and schedules on a new cluster."""
    async with Testbed() as testbed:
        Fleet(launch_cluster(testbed, APPS)).measure(emit, sizes.idle, sizes.rest_s)
