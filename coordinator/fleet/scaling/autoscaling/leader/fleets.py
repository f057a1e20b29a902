"""Cache the summary of each pool's instances, because building one scans every instance."""

from __future__ import annotations

import operator
from typing import NamedTuple

from coordinator.core.machine.state import State
from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from coordinator.fleet.scaling.autoscaling.requests import describe_fleet
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, MANAGED_POOLS
from coordinator.fleet.scaling.provisioning.status import PoolStatus, pool_status
from coordinator.fleet.tasks.catalog import INSTANCES


class PoolInstances(NamedTuple):
    """A pool's instances: their ids by phase (`status`), and their counts and averages (`fleet`)."""

    status: PoolStatus
    fleet: Fleet


class FleetCache:
    """Caches each pool's `PoolInstances` until the tables of nodes, instances or managed pools change."""

    def __init__(self) -> None:
        self._tables: tuple[object, ...] = ()
        self._pools: dict[str, PoolInstances] = {}

    def get(self, state: State, pool: str) -> PoolInstances:
        """Return a pool's instances in `state`."""
        tables = (state.nodes, INSTANCES.of(state), MANAGED_INSTANCES.of(state), MANAGED_POOLS.of(state))
        # Tables are immutable, so one that has changed is another object.
        is_current = bool(self._tables) and all(map(operator.is_, tables, self._tables, strict=False))
        if not is_current:
            self._tables = tables
            self._pools = {}
        if pool not in self._pools:
            status = pool_status(state, pool)
            self._pools[pool] = PoolInstances(status, describe_fleet(state, status))
        return self._pools[pool]
