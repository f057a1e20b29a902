"""Offer turns at one rate, and measure what they cost."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tools.benchmarks.growth.fleet import Fleet
from tools.benchmarks.growth.search import MISSED_SHARE_MAX, has_missed
from tools.benchmarks.overload.cores import spin_ms, usable_cores
from tools.benchmarks.overload.load import LEAD_S, run_turn, sleep_until
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.turn import Turn, arrival_times
from tools.benchmarks.stream.tokens import REPLY_TOKENS, TOKEN_INTERVAL_S

WARM_UP_PER_S = 8
RAMP_REPLIES = 1.5
"""The length of the ramp. Near the capacity, a turn takes up to half as long again as the model's reply."""
TURN_S_MAX = 15.0
"""A turn that takes longer counts as unfinished. The model needs 4 s."""


@dataclass(frozen=True, slots=True)
class Cost:
    """What a turn has cost, with its share of the cluster's periodic work."""

    cpu_s: Mapping[str, float]
    """By the kind of process."""
    counts: Mapping[str, float]

    @property
    def whole_workers_cpu_s(self) -> float:
        """The part that counts towards the quotas."""
        return self.cpu_s["shard_workers"] + self.cpu_s["gateways"] + self.cpu_s["handlers"]

    def metrics(self) -> dict[str, Quantity]:
        """Return the values to report."""
        return {
            "cpu_ms": Quantity(1_000 * sum(self.cpu_s.values()), "ms"),
            **{f"{kind}_cpu_ms": Quantity(1_000 * used_s, "ms") for kind, used_s in self.cpu_s.items()},
            **{event: Quantity(count, "1/turn") for event, count in self.counts.items()},
        }


@dataclass(frozen=True, slots=True)
class Probe:
    """What happened at one rate."""

    report: Report
    """Its turns include those of the ramp."""
    turns: Sequence[Turn]
    """Those after the ramp."""
    cost: Cost | None
    """None if the probe was abandoned, because too many turns had missed."""


async def probe(fleet: Fleet, *, rate_per_s: float, seconds: float, tokens: int = REPLY_TOKENS) -> Probe:
    """Ramp up until as many turns end as begin, and then measure for `seconds`."""
    ramp_s = RAMP_REPLIES * tokens * TOKEN_INTERVAL_S
    offsets_s = arrival_times(rate_per_s, begun_s=0, duration_s=ramp_s + seconds)
    await fleet.wait_until_settled()
    users = await fleet.new_users(len(offsets_s))
    gc.collect()
    speed_ms = spin_ms(usable_cores())
    report = Report(begun_s=time.monotonic() + LEAD_S, duration_s=ramp_s + seconds, spin_ms=speed_ms)
    steady_s = report.begun_s + ramp_s
    missed_max = MISSED_SHARE_MAX * sum(each >= ramp_s for each in offsets_s)
    measured: list[Turn] = []
    async with asyncio.TaskGroup() as group:
        metering = group.create_task(_meter(fleet, rate_per_s=rate_per_s, from_s=steady_s, seconds=seconds))
        for user, offset_s in zip(users, offsets_s, strict=True):
            turn = Turn(user, report.begun_s + offset_s, tokens=tokens)
            await sleep_until(turn.sent_s)
            if sum(has_missed(each, turn.sent_s) for each in measured) > missed_max:
                metering.cancel()
                break
            if offset_s >= ramp_s:
                measured.append(turn)
            report.turns.append(turn)
            report.harness_lags_s.append(max(0, time.monotonic() - turn.sent_s))
            group.create_task(run_turn(fleet.send, turn, until_s=turn.sent_s + TURN_S_MAX))
    return Probe(report, measured, cost=None if metering.cancelled() else metering.result())


async def warm_up(fleet: Fleet) -> Probe:
    """Wait for the cluster, and then open its connections with short replies."""
    await fleet.wait_until_ready()
    return await probe(fleet, rate_per_s=WARM_UP_PER_S, seconds=3, tokens=50)


async def _meter(fleet: Fleet, *, rate_per_s: float, from_s: float, seconds: float) -> Cost:
    def per_turn(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float]:
        return {name: (after[name] - before[name]) / (rate_per_s * seconds) for name in after}

    await sleep_until(from_s)
    counts_before = fleet.read_counts()
    cpu_before_s = await asyncio.to_thread(fleet.read_cpu_s)
    await sleep_until(from_s + seconds)
    counts_after = fleet.read_counts()
    cpu_after_s = await asyncio.to_thread(fleet.read_cpu_s)
    return Cost(cpu_s=per_turn(cpu_before_s, cpu_after_s), counts=per_turn(counts_before, counts_after))
