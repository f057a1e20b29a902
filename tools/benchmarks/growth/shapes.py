"""The clusters that are measured, and their settings. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from coordinator.api.records import Shard
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings

APP = "agent:app"
CORES_MAX = 1.3
"""Of all workers together. On two cores, that leaves enough for the master, the model and the clients."""


@dataclass(frozen=True, slots=True)
class Shape:
    """A cluster in which each worker stands for a machine."""

    workers: int
    """Those with shards. Each has a gateway."""
    copies: int
    instances: int = 0
    """If there are stateless instances, only they run the turns."""
    quota_cores: float | None = None
    """What each worker may use, with its handler processes."""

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
        if self.quota_cores:
            config = _tolerate(config, slowdown=max(1, 1 / self.quota_cores))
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


def _tolerate(config: ClusterConfig, *, slowdown: float) -> ClusterConfig:
    """Keep throttling from looking like a fault. Leases and heartbeats stay, because they set the rate of messages."""
    return replace(
        config,
        session=replace(config.session, suspect_s=slowdown * config.session.suspect_s),
        health=replace(config.health, application_timeout_s=slowdown * config.health.application_timeout_s),
        state=replace(
            config.state,
            lag_timeout_s=slowdown * config.state.lag_timeout_s,
            slow_replica_s=slowdown * config.state.slow_replica_s,
        ),
    )


COST_SHAPES = {
    "1x0": Shape(workers=1, copies=1),
    "1x4": Shape(workers=1, copies=1, instances=4),
    "3x4": Shape(workers=3, copies=3, instances=4),
    "3x16": Shape(workers=3, copies=3, instances=16),
    "6x4": Shape(workers=6, copies=4, instances=4),
}
"""The copies are those that `clusterctl serve` keeps on so many machines."""
CAPACITY_SHAPES = {
    "one-copy-1": Shape(workers=1, copies=1, quota_cores=CORES_MAX / 4),
    "one-copy-2": Shape(workers=2, copies=1, quota_cores=CORES_MAX / 4),
    "one-copy-4": Shape(workers=4, copies=1, quota_cores=CORES_MAX / 4),
    "three-copies-3": Shape(workers=3, copies=3, quota_cores=CORES_MAX / 6),
    "three-copies-6": Shape(workers=6, copies=3, quota_cores=CORES_MAX / 6),
    "control-half": Shape(workers=1, copies=1, quota_cores=CORES_MAX / 2),
    "control-full": Shape(workers=1, copies=1, quota_cores=CORES_MAX),
}
"""The controls have the summed quota of two or three workers, and of four or six."""
BASELINES = {
    "one-copy-2": "one-copy-1",
    "one-copy-4": "one-copy-1",
    "three-copies-6": "three-copies-3",
    "control-half": "one-copy-1",
    "control-full": "one-copy-1",
}
"""The shape with which each is compared."""
