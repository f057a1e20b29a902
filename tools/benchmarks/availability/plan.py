"""What a run consists of. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.load import CALLERS, RECOMMENDED, Caller, Load

BUSY = "busy"
"""The scenario that kills a worker on a machine that is 80 % busy. It is outside the verdict."""
SCENARIOS = (*FAULTS, BUSY)


@dataclass(frozen=True, slots=True)
class Plan:
    """It reaches the campaign's process as JSON."""

    scenarios: Sequence[str]
    interval_s_max: float
    """From one fault to the next, unless the cluster needs longer to recover."""
    requests_min: int
    """The faults go on until the callers that the objective counts have sent so many."""
    repeats_s: float
    """The time for repeating scenarios in which the host's speed has changed."""
    has_all_callers: bool = True
    rate_per_s: float | None = None
    """The load through the faults. By default, it follows the machine's capacity."""

    @property
    def callers(self) -> Sequence[Caller]:
        """Those who send requests."""
        return CALLERS if self.has_all_callers else RECOMMENDED

    @property
    def faults(self) -> list[str]:
        """The scenarios that count, in the order in which they run."""
        return [each for each in FAULTS if each in self.scenarios]

    def needed_s(self, load: Load) -> float:
        """Return how long a load takes to send enough requests."""
        return self.requests_min / sum(map(load.rate_of, RECOMMENDED))

    def interval_s(self, load: Load) -> float:
        """Return the time from one fault to the next. It is shorter if the requests are enough even so."""
        if not self.requests_min:
            return self.interval_s_max
        return min(self.interval_s_max, self.needed_s(load) / len(self.faults))

    def further_faults(self) -> Iterator[str]:
        """Yield the faults that follow while requests are lacking. Quiet time would make those easy ones."""
        return itertools.cycle(each for each in self.faults if not FAULTS[each].is_planned)
