"""Decide whether a rate was sustained, and which one to try next. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence

from tools.benchmarks.overload.report import SLA_S
from tools.benchmarks.overload.turn import Turn
from tools.benchmarks.turn.systems import TurnError

MISSED_SHARE_MAX = 0.05
DELAY_GROWTH_MAX = 0.05
"""In seconds per second. At 5 % above the capacity, a queue's delay grows this fast, but takes 40 s to reach 2 s."""
STEP = 1.1
"""The search ends when a sustained rate and a failed one are this close."""
STEPS_MAX = 4
RATE_PER_S_MIN = 0.5


def has_missed(turn: Turn, now_s: float) -> bool:
    """Return whether a turn, which may still be running, was refused, has failed or has not begun in time."""
    return not turn.is_answered or (turn.first_token_s or now_s) - turn.sent_s > SLA_S


def delay_growth(turns: Sequence[Turn]) -> float:
    """Return how fast the first or the last token fell behind, from the first half of the turns to the second."""
    answered = [turn for turn in turns if turn.is_answered]
    half = len(answered) // 2
    if not half:
        return math.inf

    def rise(value: Callable[[Turn], float]) -> float:
        return statistics.median(map(value, answered[half:])) - statistics.median(map(value, answered[:half]))

    first_token_s = rise(lambda turn: turn.first_token_delay_s)
    last_token_s = rise(lambda turn: turn.last_token_delay_s)
    return max(first_token_s, last_token_s) / rise(lambda turn: turn.sent_s)


def is_sustained(turns: Sequence[Turn]) -> bool:
    """Return whether nearly all offered turns began in time and finished, and no backlog was building up."""
    missed = sum(has_missed(turn, turn.ended_s) for turn in turns)
    return missed <= MISSED_SHARE_MAX * len(turns) and delay_growth(turns) <= DELAY_GROWTH_MAX


class Search:
    """Leaves a first guess in growing strides, and then bisects. A good guess takes two probes.

    A level stands for the guess times `STEP` to that power.
    """

    def __init__(self, guess_per_s: float) -> None:
        self._guess_per_s = guess_per_s
        self._level = 0
        self._stride = 1
        self._sustained_level: int | None = None
        self._failed_level: int | None = None

    @property
    def rate_per_s(self) -> float:
        """The rate to try next. Once the search is done, the highest that was sustained."""
        return self._guess_per_s * STEP**self._level

    @property
    def is_done(self) -> bool:
        """Whether the level above a sustained one has failed."""
        return self._level == self._sustained_level

    def observe(self, *, was_sustained: bool) -> None:
        """Take the outcome at `rate_per_s`. Raises TurnError if no useful rate is left."""
        if was_sustained:
            self._sustained_level = self._level
        elif self._sustained_level is None and self.rate_per_s <= RATE_PER_S_MIN:
            raise TurnError(f"not even {self.rate_per_s:.1f} turns a second were sustained; stop other programs")
        else:
            self._failed_level = self._level

        if self._failed_level is None:
            self._level += self._stride
        elif self._sustained_level is None:
            self._level -= self._stride
        else:
            self._level = (self._sustained_level + self._failed_level) // 2
        self._stride = min(2 * self._stride, STEPS_MAX)
