"""Repeat a scenario in which the host's speed has changed.

The rule sees only the CPU time of a fixed piece of work, measured without load. It never sees a scenario's results.
Each scenario gets these metrics:

- `host_spin_ms`: the CPU time of that work, before and after.
- `speed_changed`: 1 if the two differ by over a quarter, and the scenario could not be repeated.
- `discarded_...`: every metric of an attempt that was repeated.
"""

from __future__ import annotations

import math
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from tools.benchmarks.overload.cores import spin_ms, usable_cores
from tools.benchmarks.result import Emit, Params, Result

CHANGE_MAX = 1.25
ATTEMPTS_MAX = 2
SAMPLE_S = 1.0
"""On a shared host, a single piece of work can take twice as long as the next."""
DISCARDED = "discarded_"


def measure_spin_ms(cores: Sequence[int]) -> float:
    """Return the mean CPU time of the fixed work, over all these cores."""
    times_ms = []
    end_s = time.monotonic() + SAMPLE_S
    while time.monotonic() < end_s:
        times_ms += [spin_ms([core]) for core in cores]
    return statistics.mean(times_ms)


def has_changed(before_ms: float, after_ms: float) -> bool:
    """Return whether the slower of two measurements took over a quarter longer."""
    return max(before_ms, after_ms) > CHANGE_MAX * min(before_ms, after_ms)


class Repeats:
    """Decides which scenarios run a second time. All repeats together may take `time_s`."""

    def __init__(
        self,
        time_s: float = math.inf,
        *,
        measure_ms: Callable[[Sequence[int]], float] = measure_spin_ms,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.time_s = time_s
        self._measure_ms = measure_ms
        self._clock = clock

    def attempts(
        self, emit: Emit, system: str, params: Params, *, cores: Sequence[int] = (), is_repeatable: bool = True
    ) -> Iterator[Emit]:
        """Yield the `emit` of each attempt at a scenario. Run it in the body of the loop; the last attempt counts.

        `system` and `params` name the scenario. The speed is that of `cores`, and by default of all.
        """
        cores = cores or usable_cores()
        for number in range(1, ATTEMPTS_MAX + 1):
            begun_s = self._clock()
            attempt = _Attempt()
            before_ms = self._measure_ms(cores)
            attempt(system, "host_spin_ms", before_ms, "ms", {**params, "when": "before"})
            try:
                yield attempt
            except GeneratorExit:  # The body has raised. What it has measured so far may already miss a target.
                attempt.forward(emit)
                raise
            after_ms = self._measure_ms(cores)
            attempt(system, "host_spin_ms", after_ms, "ms", {**params, "when": "after"})
            duration_s = self._clock() - begun_s

            is_changed = has_changed(before_ms, after_ms)
            may_repeat = is_repeatable and number < ATTEMPTS_MAX and duration_s <= self.time_s
            if is_changed:
                name = " ".join(map(str, params.values()))
                outcome = "repeating it" if may_repeat else "keeping it, with no repeat left"
                change = f"the fixed work took {before_ms:.0f} ms before and {after_ms:.0f} ms after"
                print(f"{name}: {change}; {outcome}", file=sys.stderr, flush=True)
            if not (is_changed and may_repeat):
                attempt(system, "speed_changed", int(is_changed), "scenarios", params)
                attempt.forward(emit)
                return
            self.time_s -= duration_s
            attempt.forward(emit, prefix=DISCARDED)


class _Attempt:
    """Implements `Emit`, and holds the results until it is known whether they count."""

    def __init__(self) -> None:
        self._results: list[Result] = []

    def __call__(
        self, system: str, metric: str, value: float, unit: str, params: Params, samples: Sequence[float] = ()
    ) -> None:
        result = Result(name="", system=system, metric=metric, value=value, unit=unit, params=params, samples=samples)
        self._results.append(result)

    def forward(self, emit: Emit, *, prefix: str = "") -> None:
        for each in self._results:
            emit(each.system, prefix + each.metric, each.value, each.unit, each.params, each.samples)
