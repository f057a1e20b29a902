"""Goodput of an overloaded pool, and its recovery while the load continues. There is no peer.

Requests from 500 users arrive on a fixed schedule: first at three times the pool's capacity, then at half of it. Each
caller waits 2 s for its result. The run is made with that limit as the task's `deadline_s`, and without.

- `goodput_share`: results that came in time during the second half of the overload, as a share of the capacity.
- `refusal_ms`: how long a refused caller waited.
- `recovery_s`: from the end of the overload until the last request that failed. At most the length of that phase.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress

import uvloop

from coordinator.client import TaskExpired, WouldMissDeadline
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.tasks.systems import our_system

SLOTS = 8
RUN_S = 0.4
"""The mean. Run times vary by a quarter in both directions."""
CAPACITY_PER_S = SLOTS / RUN_S
PATIENCE_S = 2.0
USERS = 500


def run(emit: Emit, phase_s: float = 20) -> None:
    """Measure with and without deadlines, in about a minute and a half."""

    async def both() -> None:
        for deadline_s in (PATIENCE_S, 0):
            await _measure(emit, deadline_s, phase_s)

    uvloop.run(both())


def run_quick(emit: Emit) -> None:
    """Measure with short phases."""
    run(emit, 6)


async def _measure(emit: Emit, deadline_s: float, phase_s: float) -> None:
    rng = random.Random(1)
    served_s: list[float] = []
    failed_s: list[float] = []
    refusals_ms: list[float] = []
    async with our_system(SLOTS // 2, workers=2) as (_, client):

        async def request(due_s: float) -> None:
            await asyncio.sleep(begun_s + due_s - time.monotonic())
            arguments, user = {"duration_s": RUN_S * rng.uniform(0.75, 1.25)}, f"user{rng.randrange(USERS)}"
            with suppress(TimeoutError, TaskExpired):
                try:
                    async with asyncio.timeout(begun_s + due_s + PATIENCE_S - time.monotonic()):
                        await (await client.tasks.submit("nap", arguments, user=user, deadline_s=deadline_s)).result()
                    return served_s.append(time.monotonic() - begun_s)
                except WouldMissDeadline:
                    refusals_ms.append((time.monotonic() - begun_s - due_s) * 1_000)
            failed_s.append(due_s)

        schedule_s = [
            start_s + number / rate
            for start_s, rate in ((0, 3 * CAPACITY_PER_S), (phase_s, CAPACITY_PER_S / 2))
            for number in range(round(rate * phase_s))
        ]
        begun_s = time.monotonic()
        await asyncio.gather(*map(request, schedule_s))
    params: Params = {"case": "with deadlines" if deadline_s else "without deadlines"}
    served = sum(phase_s / 2 <= each < phase_s for each in served_s)
    emit(OURS, "goodput_share", served / (CAPACITY_PER_S * phase_s / 2), "ratio", params)
    emit(OURS, "recovery_s", max([phase_s, *failed_s]) - phase_s, "s", params)
    if refusals_ms:
        emit_quantiles(emit, OURS, "refusal_ms", "ms", params, refusals_ms)
