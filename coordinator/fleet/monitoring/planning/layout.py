"""What a plan takes from a cluster's settings and present workers. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from coordinator.common.model import ClusterSettings
from coordinator.core.machine.replica_count import copies_on
from coordinator.fleet.monitoring.capacity import round_up

TARGET_PERCENT = 70.0
"""For a pool without a scaling table. It is also the most for a shard worker's loop, which above it sheds primaries."""
COPY_COST = 0.5
"""What each further copy adds to a turn's cost for the shard workers: 56 ms with one, 108 with three, 143 with four."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The defaults are those of `clusterctl serve`."""

    settings: ClusterSettings = field(default_factory=lambda: ClusterSettings(replicas=1, replicas_max=4))
    target_percents: Mapping[str, float] = field(default_factory=dict)
    """Of each pool with a scaling table."""
    shard_pools: frozenset[str] = frozenset()
    """The pools that workers with shards serve."""

    def target_percent(self, pools: Iterable[str]) -> float:
        """Return the utilization to plan for on a worker that serves these pools."""
        targets = [self.target_percents[name] for name in pools if name in self.target_percents]
        return min(targets, default=TARGET_PERCENT)

    def shard_workers_for(self, load: float) -> int:
        """Return how many workers, each on its own machine, carry what would fill `load` of them with one copy."""
        workers = 1
        while True:
            # More workers may keep more copies, which in turn need more workers.
            needed = round_up(load * cost_of_copies(copies_on(workers, self.settings)))
            if needed <= workers:
                return workers
            workers = needed


def cost_of_copies(copies: float) -> float:
    """Return a turn's cost for the shard workers, relative to that with one copy."""
    return 1 + COPY_COST * (max(1, copies) - 1)
