"""Relieve a worker whose shards keep its event loop busy, or say why that is not possible.

A worker that stays above `BUSY_PERCENT` for `SUSTAINED_S` exchanges primaries with one peer (placement/exchange.py).
Exchanges must have promised a gain at every check of that time. Otherwise noise would pass a shard back and forth
between two workers that are both near the threshold.

The cluster must also be settled: no shard has moved and no worker has come or gone for `SETTLED_MS`. So there is one
batch a minute at most. The timestamps come from the replicated state, so a new leader waits too.

The workers' statistics reports drive this controller. It has no timer.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from coordinator.common.model import Monotonic, WallMs
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, StatsReported, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.memory_pressure import MetricsOf
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.machine.shard_summary import summarize_shards
from coordinator.core.machine.state import State
from coordinator.core.placement.exchange import (
    OPERATION_PERCENT_MAX,
    Exchange,
    choose_exchanges,
    exchange_command,
    primaries_of,
)
from coordinator.core.placement.projection import is_draining

BUSY_PERCENT = 70.0
SUSTAINED_S = 30.0
SMOOTHING_S = 10.0
"""The time constant of the moving average of a worker's event loop utilization. Shard operation rates use the same."""
SETTLED_MS = 60_000
CHECK_S = 5.0
WORKERS_CHECKED_MAX = 8
"""The maximum number of busy workers that one check examines, busiest first. It reads every shard of each."""


@dataclass(slots=True)
class _Loop:
    """The recent use of one worker's event loop."""

    percent: float
    measured_at: Monotonic
    quiet_at: Monotonic
    """When the utilization was last at or below `BUSY_PERCENT`, or was first measured."""
    no_gain_at: Monotonic
    """When the utilization was last at or below `BUSY_PERCENT`, or no exchange of primaries could lower it."""


class BusyShardControl:
    """Moves traffic off a busy worker by swapping its busy primaries for a peer's quiet ones.

    `usable` returns the workers that respond and may be given more work.
    """

    def __init__(
        self,
        state: State,
        tokens: Tokens,
        *,
        moves_max: int,
        stats: StatsTracker,
        metrics_of: MetricsOf,
        usable: Callable[[Monotonic], frozenset[str]],
        is_damped: Callable[[Monotonic], bool],
    ) -> None:
        self._state = state
        self._exchanges_max = max(1, moves_max // 2)
        self._stats = stats
        self._metrics_of = metrics_of
        self._usable = usable
        self._is_damped = is_damped
        self._proposals = Proposals("busy_shards", tokens)
        self._loops: dict[str, _Loop] = {}
        self._check_at = -math.inf
        self._problems: dict[str, str] = {}
        """The warning about each busy worker that needs an operator, by worker id."""

    def problems(self) -> tuple[str, ...]:
        """Return a warning for each busy worker that needs an operator. They may name users."""
        nodes = self._state.nodes
        return tuple(text for name, text in self._problems.items() if name in nodes and nodes[name].is_serving)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        match event:
            case Applied():
                self._state = event.state
            case ProposalEnded():
                self._proposals.end(now, event)
            case StatsReported():
                self._measure(now, event.node_id)
                if now >= self._check_at:
                    self._check_at = now + CHECK_S
                    return Reaction(self._check(now, max(wall, self._state.time_ms)))
            case _:
                pass
        return Reaction()

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Do nothing: the workers' statistics reports drive this controller."""
        return Reaction()

    def _measure(self, now: Monotonic, node_id: str) -> None:
        metrics = self._metrics_of(node_id)
        if metrics is None or not metrics.HasField("utilization"):
            return
        percent = metrics.utilization.worker_loop_percent
        loop = self._loops.setdefault(node_id, _Loop(percent, measured_at=now, quiet_at=now, no_gain_at=now))
        weight = 1 - math.exp((loop.measured_at - now) / SMOOTHING_S)
        loop.percent += weight * (percent - loop.percent)
        loop.measured_at = now
        if loop.percent <= BUSY_PERCENT:
            loop.quiet_at = now
            loop.no_gain_at = now

    def _check(self, now: Monotonic, now_ms: WallMs) -> tuple[Action, ...]:
        """Update the warnings, and propose exchanges for the busiest worker that they would help."""
        self._problems = {}
        # Forget the workers that have stopped reporting.
        self._loops = {name: loop for name, loop in self._loops.items() if now < loop.measured_at + SUSTAINED_S}
        busy = [name for name, loop in self._loops.items() if loop.percent > BUSY_PERCENT]
        if not busy:
            return ()
        busy.sort(key=lambda name: -self._loops[name].percent)
        usable = self._usable(now)
        peer_percents = {name: loop.percent for name, loop in self._loops.items() if name in usable}
        batches: list[list[Exchange]] = []
        for name in busy[:WORKERS_CHECKED_MAX]:
            loop = self._loops[name]
            percents = peer_percents | {name: loop.percent}
            batch = choose_exchanges(
                self._state, name, loop_percents=percents, rate_of=self._stats.rate_of, now_ms=now_ms
            )
            if not batch or self._state.settings.rebalance_paused:
                loop.no_gain_at = now
                advice = self._advise(name, percents)
                if advice and now >= loop.quiet_at + SUSTAINED_S:
                    self._problems[name] = f"worker {name} is {loop.percent:.0f} % busy, and {advice}"
            elif now >= loop.no_gain_at + SUSTAINED_S:
                batches.append(batch[: self._exchanges_max])
        if not batches or self._is_damped(now) or not _is_settled(self._state, now_ms):
            return ()
        return self._propose(now, batches[0])

    def _propose(self, now: Monotonic, batch: list[Exchange]) -> tuple[Action, ...]:
        source = batch[0].busy.primary
        target = batch[0].quiet.primary
        # The batch makes both measurements obsolete.
        source_loop = self._loops.pop(source)
        target_loop = self._loops.pop(target)
        reason = f"{source} is {source_loop.percent:.0f} % busy, {target} {target_loop.percent:.0f} %"
        command = exchange_command(batch, reason)
        return self._proposals.propose(now, self._state.index, "exchange", command)

    def _advise(self, node_id: str, loop_percents: dict[str, float]) -> str:
        """Return the cause of a worker's load and the remedy, or "" if uneven traffic is not the cause."""
        reported = [self._stats.of(shard) for shard in primaries_of(self._state, node_id)]
        shards = [stats for stats in reported if stats is not None]
        total_rate = sum(stats.operations_per_s for stats in shards)
        if total_rate * OPERATION_PERCENT_MAX < BUSY_PERCENT:
            return ""
        busiest = max(shards, key=lambda stats: stats.operations_per_s)
        for user, rate in busiest.busiest_users.items():
            if rate > total_rate / 2:
                return (
                    f"user {user!r} causes {100 * rate / total_rate:.0f} % of its operations; a user cannot be split, "
                    "so divide the work among several user ids, or limit it with `clusterctl quota set`"
                )
        idlest = min(loop_percents, key=loop_percents.__getitem__)
        if loop_percents[idlest] > BUSY_PERCENT / 2:  # No worker has much room, so placement is not the cause.
            return ""
        if busiest.operations_per_s > total_rate / 2:
            return (
                f"shard {busiest.shard_id} has {100 * busiest.operations_per_s / total_rate:.0f} % of its operations; "
                f"run `clusterctl shards split {busiest.shard_id}`, so that one half can move"
            )
        return f"{idlest} only {loop_percents[idlest]:.0f} %; run `clusterctl shards move {busiest.shard_id} {idlest}`"


def _is_settled(state: State, now_ms: WallMs) -> bool:
    """Return whether no move, drain, failover or upgrade is under way, or has just ended."""
    if state.moves:
        return False
    # A worker that was drained or lost long ago holds nothing, and is no reason to wait.
    holders = [state.nodes[name] for name in summarize_shards(state).holders if name in state.nodes]
    if any(is_draining(node) or not node.may_receive for node in holders):
        return False
    if len({node.version for node in holders}) > 1:
        return False
    changes_ms = [node.state_since_ms for node in state.nodes.values() if not node.is_stateless]
    # A growing cluster splits shards all the time, and that moves no traffic.
    changes_ms += [move.phase_since_ms for move in state.ended_moves.values() if not move.kind.is_split_or_merge]
    return now_ms >= max(changes_ms) + SETTLED_MS
