"""Choose the runs of a sweep over single faults.

A run takes some tens of milliseconds, and every fate with every event at every message makes over 70,000 of them. Most
repeat a kind of fault at a similar message, so a sweep keeps about one in twenty:

- every message of every scenario has a fault, and
- every kind of message has each fate together with each event, in at least one scenario.

`SIM_SEED=N` makes another such choice. `SIM_ALL_FAULTS=1` runs everything, and twenty times as many pairs of faults.
"""

from __future__ import annotations

import os
import random
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeVar

from tests.sim.journal.world import Fault

S = TypeVar("S", bound=Hashable)
IS_EXHAUSTIVE = bool(os.environ.get("SIM_ALL_FAULTS"))
SEED = int(os.environ.get("SIM_SEED", "1"))
PAIRS = 1000 if IS_EXHAUSTIVE else 50
"""For each scenario."""


def choose(scenarios: Mapping[S, tuple[Sequence[str], Sequence[Fault]]]) -> dict[S, list[Fault]]:
    """Return the faults to run in each scenario, given the labels of its messages and all of its faults."""
    if IS_EXHAUSTIVE:
        return {scenario: list(faults) for scenario, (_, faults) in scenarios.items()}
    candidates = [(scenario, fault) for scenario, (_, faults) in scenarios.items() for fault in faults]
    random.Random(SEED).shuffle(candidates)
    chosen: dict[S, list[Fault]] = defaultdict(list)
    covered: set[Hashable] = set()
    for enough in (all, any):  # First the runs that serve both aims.
        for scenario, fault in candidates:
            label = scenarios[scenario][0][fault.message]
            aims = (scenario, fault.message), (label, fault.fate, fault.event)
            if enough(each not in covered for each in aims):
                covered.update(aims)
                chosen[scenario].append(fault)
    return chosen
