"""Compute the metrics that a plan reads from the history. Pure.

Pools can share a handler process, so a worker's load cannot be divided among them. Instead, each worker with an app is
in exactly one group: that of the only pool that it serves, or the cluster's if it serves several.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from coordinator.api.v1.session_pb2 import OwnUse, Utilization
from coordinator.common.metrics.registry import CLUSTER, Subject


class WorkerLoad(NamedTuple):
    """A worker that is reporting."""

    utilization: Utilization
    cores: float
    pools: Sequence[str]
    replicas: int
    """How many replicas of shards it holds."""

    @property
    def own(self) -> OwnUse:
        """Its use without its neighbours."""
        return self.utilization.own

    @property
    def wait_percent(self) -> float:
        """By how many points waits for a core raise its utilization."""
        own = self.own
        return max(0, self.utilization.loops_percent - max(own.loops_percent, own.worker_loop_percent))


def measure_groups(workers: Sequence[WorkerLoad], *, shards: int) -> dict[Subject, dict[str, float]]:
    """Return the load of each group, and that of the workers with shards."""
    groups = defaultdict[Subject, list[WorkerLoad]](list)
    for worker in workers:
        if len(worker.pools) == 1:
            groups[Subject("pool", worker.pools[0])].append(worker)
        elif worker.pools:
            groups[CLUSTER].append(worker)
    values = defaultdict[Subject, dict[str, float]](dict)
    for subject, members in groups.items():
        values[subject] = {
            "plan_workers": len(members),
            "plan_cores": fmean(each.cores for each in members),
            "plan_loop_percent": fmean(each.own.loops_percent for each in members),
            "plan_memory_percent": fmean(each.own.memory_percent for each in members),
        }
    holders = [each for each in workers if each.replicas]
    if holders:
        values[CLUSTER] |= {
            "plan_shard_percent": fmean(each.own.worker_loop_percent for each in holders),
            "shard_copies": sum(each.replicas for each in holders) / shards,
            "core_wait_percent": fmean(each.wait_percent for each in workers),
        }
    return values
