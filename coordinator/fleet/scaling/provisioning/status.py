"""Summarize managed pools from the replicated state. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from coordinator.common.model.problem import name_subjects
from coordinator.core.machine.state import State
from coordinator.core.serving import Problem
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, MANAGED_POOLS, get_pool
from coordinator.fleet.scaling.provisioning.model import Phase
from coordinator.fleet.tasks.catalog import INSTANCES


@dataclass(frozen=True, slots=True)
class PoolStatus:
    """The instances of a pool, as sorted ids."""

    pool: str
    desired: int
    starting: tuple[str, ...]
    ready: tuple[str, ...]
    draining: tuple[str, ...]
    """The ids of the instances that are draining or stopping."""
    replacing: tuple[str, ...]
    """The ready instances that wait for a replacement."""
    unmanaged: tuple[str, ...]
    """Serving workers that no provisioner started."""
    failures: int
    """Consecutive failed starts."""
    error: str

    @property
    def is_failing(self) -> bool:
        """Whether failed starts keep the pool below its desired size."""
        return self.failures > 0 and len(self.ready) - len(self.replacing) < self.desired


def pool_status(state: State, name: str) -> PoolStatus:
    """Summarize one pool, which need not be managed."""
    pool = get_pool(state, name)
    rows = [row for row in MANAGED_INSTANCES.sorted_rows(state) if row.pool == name]
    return PoolStatus(
        pool=name,
        desired=pool.desired,
        starting=tuple(row.id for row in rows if row.phase is Phase.STARTING),
        ready=tuple(row.id for row in rows if row.phase is Phase.READY),
        draining=tuple(row.id for row in rows if row.phase in (Phase.DRAINING, Phase.STOPPING)),
        replacing=tuple(row.id for row in rows if row.phase is Phase.READY and row.is_retiring),
        unmanaged=unmanaged_instances(state, name),
        failures=pool.failures,
        error=pool.start_error or pool.provisioner_error,
    )


def unmanaged_instances(state: State, pool: str) -> tuple[str, ...]:
    """Return the workers that serve a pool, are not draining, and were not started by a provisioner."""
    managed, found = MANAGED_INSTANCES.of(state), []
    for name, app in INSTANCES.of(state).items():
        node = None if name in managed or pool not in app.slots else state.nodes.get(name)
        if node and node.is_serving and not node.drain_requested and node.incarnation == app.incarnation:
            found.append(name)
    return tuple(sorted(found))


def failing_pools(state: State) -> list[PoolStatus]:
    """Return the pools that failed starts keep below their desired size."""
    statuses = (pool_status(state, pool.name) for pool in MANAGED_POOLS.sorted_rows(state) if pool.failures)
    return [status for status in statuses if status.is_failing]


def problems(state: State) -> Iterator[Problem]:
    """Yield the problems for `clusterctl status`."""
    for status in failing_pools(state):
        text = f"pool {status.pool} cannot start instances ({status.failures} failed): {status.error}"
        yield Problem(text, is_critical=True, subjects=name_subjects("pool_scaling", [status.pool]))
    for pool in MANAGED_POOLS.sorted_rows(state):
        if pool.provisioner_error:
            text = f"the provisioner of pool {pool.name} is failing: {pool.provisioner_error}"
            yield Problem(text, is_critical=True, subjects=name_subjects("pool_scaling", [pool.name]))
