"""Turn what the clients saw into results, and into one line for a person."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tools.benchmarks.overload.turn import Turn
from tools.benchmarks.result import Emit, Params, emit_quantiles

SLA_S = 2.0
"""That of P2, the class of a chat turn. A reply may begin, and end, this much later than the model's."""
RISE_S = 5.0


class Quantity(NamedTuple):
    """A value and its unit."""

    value: float
    unit: str


@dataclass(slots=True)
class Report:
    """The observations of one scenario."""

    begun_s: float
    duration_s: float
    spin_ms: float
    multiple: float = 0
    """The heaviest load that was offered, over its capacity."""
    turns: list[Turn] = field(default_factory=list)
    """Those of the ordinary users, which the results are about."""
    p0_turns: list[Turn] = field(default_factory=list)
    flood_turns: list[Turn] = field(default_factory=list)
    harness_lags_s: list[float] = field(default_factory=list)
    cores: dict[str, float] = field(default_factory=dict)
    memory_mib: dict[str, dict[int, float]] = field(default_factory=dict)
    """By kind of process, the most resident memory in each minute."""
    own_values: dict[str, Quantity] = field(default_factory=dict)
    """The metrics that only this scenario has. So are the next two."""
    own_delays_s: dict[str, list[float]] = field(default_factory=dict)
    own_failures: list[str] = field(default_factory=list)

    @property
    def goodput_per_s(self) -> float:
        """The rate of whole replies that began and ended in time."""
        return self.goodput_after(0)

    def goodput_after(self, ramp_s: float) -> float:
        """Return the goodput per second without the turns of the first `ramp_s`."""
        later = [turn for turn in self.turns if turn.sent_s >= self.begun_s + ramp_s]
        return sum(map(_is_timely, later)) / (self.duration_s - ramp_s)

    def failures(self) -> Counter[str]:
        """Count the lost work by its reason."""
        reasons = [turn.failure for turn in (*self.turns, *self.p0_turns, *self.flood_turns) if turn.failure]
        reasons += ["P0 was refused" for turn in self.p0_turns if turn.is_refused]
        return Counter(reasons + self.own_failures)

    def accepted_each_second(self) -> list[int]:
        """Count the turns that were not refused, by the second in which they were sent."""
        counts = Counter(int(turn.sent_s - self.begun_s) for turn in self.turns if not turn.is_refused)
        return [counts[second] for second in range(math.ceil(self.duration_s))]

    def emit(self, emit: Emit, system: str, params: Params) -> None:
        """Emit the results."""
        for metric, quantity in self._values().items():
            emit(system, metric, quantity.value, quantity.unit, params)
        for metric, samples in self._delays_ms().items():
            emit_quantiles(emit, system, f"{metric}_ms", "ms", params, samples)
        for kind, share in self.cores.items():
            emit(system, "cores", share, "cores", {**params, "of": kind})
        for kind, peaks_mib in self.memory_mib.items():
            emit(system, "memory_mib", max(peaks_mib.values()), "MiB", {**params, "of": kind})
        accepted = self.accepted_each_second()
        emit(system, "accepted_in_a_second", min(accepted, default=0), "turns", {**params, "of": "min"})
        emit(system, "accepted_in_a_second", max(accepted, default=0), "turns", {**params, "of": "max"})
        emit(system, "spin_ms", self.spin_ms, "ms", params)

    def describe(self) -> str:
        """Return the results in one line, and below it the commonest reasons for lost work, and the memory."""
        values = [f"{metric}={round(quantity.value, 2):g}" for metric, quantity in self._values().items()]
        delays = [
            f"{metric}={_quantile(samples, 0.5):.0f}/{_quantile(samples, 0.99):.0f}"
            for metric, samples in self._delays_ms().items()
        ]
        cores = [f"{kind}={share:.2f}" for kind, share in self.cores.items()]
        machine = [*cores, f"spin_ms={self.spin_ms:.0f}"]
        seconds = [str(count) for count in self.accepted_each_second()]
        line = " | ".join(" ".join(part) for part in (values, delays, machine, seconds))
        losses = [f"    LOST {count}: {reason:.300}" for reason, count in self.failures().most_common(3)]
        memory = [
            f"    MiB of {kind} in each minute: " + " ".join(f"{peak:.0f}" for peak in peaks.values())
            for kind, peaks in self.memory_mib.items()
            if len(peaks) > 1
        ]
        return "\n".join([line, *losses, *memory])

    def _values(self) -> dict[str, Quantity]:
        calls = self.p0_turns
        rise_s = [turn.first_token_delay_s for turn in calls if turn.sent_s < self.begun_s + RISE_S]
        return {
            **self.own_values,
            "p0_calls": Quantity(len(calls), "turns"),
            "p0_rise_ms": Quantity(round(1_000 * max(rise_s, default=0)), "ms"),
            "offered": Quantity(len(self.turns), "turns"),
            "accepted": Quantity(sum(not turn.is_refused for turn in self.turns), "turns"),
            "refusals": Quantity(sum(turn.refusals for turn in self.turns), "requests"),
            "lost": Quantity(self.failures().total(), "tasks"),
        }

    def _delays_ms(self) -> dict[str, list[float]]:
        delays_s = {
            "first_token": _first_token_delays_s(self.turns),
            # A call that is refused, or that fails at once, is not a prompt one.
            "p0": [turn.first_token_delay_s if turn.is_answered else math.inf for turn in self.p0_turns],
            "last_token": [turn.last_token_delay_s for turn in self.turns if turn.is_answered],
            **self.own_delays_s,
            "harness_lag": self.harness_lags_s,
        }
        return {metric: [1_000 * each for each in samples] for metric, samples in delays_s.items() if samples}


def _is_timely(turn: Turn) -> bool:
    return turn.is_answered and turn.first_token_delay_s < SLA_S and turn.last_token_delay_s < SLA_S


def _first_token_delays_s(turns: Sequence[Turn]) -> list[float]:
    # Leaving out the unfinished turns would hide a stall.
    return [turn.first_token_delay_s for turn in turns if not turn.is_refused]


def _quantile(samples: Sequence[float], share: float) -> float:
    return sorted(samples)[int(share * len(samples))]
