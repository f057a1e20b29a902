"""The clusters that are measured, and their settings. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from coordinator.api.records import Shard
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.features.tasks.settings import PoolSettings

APP = "agent:app"


@dataclass(frozen=True, slots=True)
class Shape:
    """A cluster in which each worker stands for a machine."""

    workers: int
    """Those with shards. Each has a gateway."""
    copies: int
    instances: int = 0
    """If there are stateless instances, only they run the turns."""

    @property
    def worker_ids(self) -> list[str]:
        """The workers with shards."""
        return [f"w{number + 1}" for number in range(self.workers)]

    @property
    def instance_ids(self) -> list[str]:
        """The stateless instances."""
        return [f"i{number + 1}" for number in range(self.instances)]

    def configure(self, config: ClusterConfig) -> ClusterConfig:
        """Give a configuration this shape."""
        pools = ("channels",) if self.instances else ()
        worker = WorkerSettings(app=APP, pools=pools, gateway_tls=True)
        instance = WorkerSettings(app=APP, pools=("default",), stateless=True, gateway_address="")
        workers = [replace(worker, id=each) for each in self.worker_ids]
        instances = [replace(instance, id=each) for each in self.instance_ids]
        return replace(
            config,
            workers=(*workers, *instances),
            state=replace(config.state, min_in_sync=2 if self.copies >= 3 else 1),  # As in `clusterctl serve`.
            # A worker that starts late must get its share of the shards and the tasks at once.
            placement=replace(config.placement, replicas=self.copies, move_cooldown_s=0),
            tasks=replace(config.tasks, pools=(PoolSettings("default", slow_start_s=0),)),
        )

    def is_placed(self, shards: Sequence[Shard]) -> bool:
        """Return whether every shard has exactly its copies, and every worker its share of copies and primaries."""
        if not shards or any(each.joining or len(each.in_sync) != self.copies for each in shards):
            return False
        primaries = Counter(each.primary for each in shards)
        copies = Counter(worker_id for each in shards for worker_id in each.in_sync)
        return self._is_even(primaries) and self._is_even(copies)

    def _is_even(self, counts: Counter[str]) -> bool:
        mean = counts.total() / self.workers
        return all(abs(counts[each] - mean) <= max(1, 0.1 * mean) for each in self.worker_ids)


COST_SHAPES = {
    "1x0": Shape(workers=1, copies=1),
    "1x4": Shape(workers=1, copies=1, instances=4),
    "3x4": Shape(workers=3, copies=3, instances=4),
    "3x16": Shape(workers=3, copies=3, instances=16),
    "6x4": Shape(workers=6, copies=4, instances=4),
}
"""The copies are those that `clusterctl serve` keeps on so many machines."""
