"""Slow down a surge of starts whose cost is yet to come. No I/O. See ../load/README.md.

A turn costs little while its model thinks, so the event loops look idle, and the pacer starts more turns than they can
stream. All those replies then arrive together and end late, no turn starts meanwhile, and the next wave begins.

Invariant: there is no rest unless a turn has just been refused, starts are faster than usual, and turns are thinking.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from coordinator.common.model import Clock
from worker_agent.tasks.dispatcher.credit import EventRate
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.waiting_turns import OVERLOAD_S

RECENT_S = 2.0
USUAL_S = 15.0
"""A surge is by how much the rate of starts in the last RECENT_S exceeds that in the last USUAL_S, as a share of it."""
THINKING_S = 1.0
"""A turn that has had no output for this long counts as thinking."""
RECOUNT_S = 0.25
"""How long the share of thinking attempts is used before they are counted again."""
REST_PER_SURGE = 3.0
"""The rest factor when all attempts think and starts are twice as fast as usual."""
REST_FACTOR_MAX = 3.0
"""So starts continue at a quarter of what idle loops allow, even if there were none before, as after an outage."""


class SurgeDamper:
    """Decides how long the event loops rest between two groups of starts of one pool."""

    def __init__(self, clock: Clock, claims: Collection[Claim]) -> None:
        self._clock = clock
        self._claims = claims
        self._recent_starts = EventRate(RECENT_S)
        self._usual_starts = EventRate(USUAL_S)
        self._refused_s = -math.inf
        self._counted_s = -math.inf
        self._thinking_share = 0.0

    def on_start(self, now_s: float) -> None:
        """Count a start that has taken credit."""
        self._recent_starts.add(now_s)
        self._usual_starts.add(now_s)

    def on_refusal(self) -> None:
        """Note that admission control has refused a turn."""
        self._refused_s = self._clock.monotonic()

    def rest_factor(self) -> float:
        """Return how many times the duration of a round should pass after it, before credit is renewed."""
        now_s = self._clock.monotonic()
        usual_per_s = self._usual_starts.per_s(now_s)
        if now_s >= self._refused_s + OVERLOAD_S or not usual_per_s:
            return 0
        surge = max(0, self._recent_starts.per_s(now_s) / usual_per_s - 1)
        return min(REST_PER_SURGE * surge * self._share_of_thinking(now_s), REST_FACTOR_MAX)

    def _share_of_thinking(self, now_s: float) -> float:
        if now_s >= self._counted_s + RECOUNT_S:
            self._counted_s = now_s
            started_by_ms = self._clock.wall_ms() - 1000 * THINKING_S
            active = [claim for claim in self._claims if not claim.is_waiting and not claim.entry.is_resident]
            thinking = sum(_is_thinking(claim, started_by_ms) for claim in active)
            self._thinking_share = thinking / max(1, len(active))
        return self._thinking_share


def _is_thinking(claim: Claim, started_by_ms: float) -> bool:
    # A batch job has no output either, but no cost to come.
    is_silent_turn = claim.entry.serves_turn and claim.first_output_ms is None
    return is_silent_turn and claim.task.attempts[-1].started_unix_ms <= started_by_ms
