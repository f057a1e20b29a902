"""Compute a worker's utilization: the highest of its shares of slots, memory and event loops. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordinator.api.v1.session_pb2 import OwnUse, Utilization
from worker_agent.cluster.load.loops import LoopUse

STATUS_S = 2.5
"""How often an instance updates the status that the balancers see."""
HANDLERS_SHARE_MIN = 0.25
"""The smallest fraction of a shard worker's cores that counts as available to its handlers in `app_percent`.

Moving handlers that use much less than this off a fully loaded worker would not relieve it.
"""
STATUS_SMOOTHING = 0.15
"""The weight of each measurement in the moving average of the reported utilization, which spans about 15 s."""
STATUS_STEP_PERCENT = 5
"""The reported utilization is rounded to a multiple of this, because every change is sent to every dispatcher."""
STATUS_CHANGE_PERCENT_MIN = 4
"""The percentage points by which the average utilization must differ from the reported one to replace it.

It is more than half of STATUS_STEP_PERCENT, so that a steady load between two steps does not alternate between them.
"""
STATUS_STEP_THINKING_MS = 500
"""The `thinking_ms` in an instance's status is rounded to a multiple of this.

One step changes the instance's balancing weight by at most a tenth.
"""


class HandlerGroup(NamedTuple):
    """Handler processes among which the same tasks are divided."""

    loops: Sequence[LoopUse]
    processes_max: int
    """The number of handler processes up to which the instance would grow the group under load."""

    @property
    def size(self) -> int:
        """The number of loops over which the load can spread."""
        return max(1, self.processes_max, len(self.loops))


class AppLoad(NamedTuple):
    """What an instance's app is using. The default stands for a worker without an app."""

    slots_share: float = 0.0
    """The fraction of slots in use in the instance's fullest pool."""
    groups: Sequence[HandlerGroup] = ()
    elastic_share: float = 0.0
    """The highest used fraction among the limits on the instance's elastic pools, such as the limit on sandboxes."""
    is_stateless: bool = False
    is_settled: bool = False
    """Whether the instance is serving one version of its app, and loading no other."""
    gateway_loop: LoopUse | None = None
    """The event loop of the gateway's own process, if it has one. It counts with the worker's loop."""


class ReportedUtilization:
    """The utilization that the balancers see.

    They learn it late, and all react at once. Without an average, they would swing the load between the instances.
    """

    def __init__(self) -> None:
        self.percent = 0
        self._mean_percent = 0.0

    def observe(self, percent: float) -> None:
        """Add a measurement to the moving average, and update `percent` if that has moved. Call it every `STATUS_S`."""
        self._mean_percent += STATUS_SMOOTHING * (percent - self._mean_percent)
        if abs(self._mean_percent - self.percent) >= STATUS_CHANGE_PERCENT_MIN:
            self.percent = round(self._mean_percent / STATUS_STEP_PERCENT) * STATUS_STEP_PERCENT


def compute_utilization(worker_loop: LoopUse, app: AppLoad, *, cores: float, memory_share: float) -> Utilization:
    """Return the utilization of a worker that may use `cores`."""
    handlers_share = 0.0
    handler_cores = 0.0
    for group in app.groups:
        busy = sum(loop.busy_share for loop in group.loops)
        handlers_share = max(handlers_share, busy / group.size)
        handler_cores += sum(loop.cores for loop in group.loops)
    # Under a CPU quota the loops look idle until they have used it up, and then they all stop.
    quota_share = (worker_loop.cores + handler_cores) / cores
    loops_share = max(worker_loop.busy_share, handlers_share, quota_share)
    # A shard worker's own loop serves its users wherever their tasks run. The handlers have what it leaves.
    cores_for_handlers = max(cores - worker_loop.cores, HANDLERS_SHARE_MIN * cores)
    movable_share = loops_share if app.is_stateless else max(handlers_share, handler_cores / cores_for_handlers)
    return Utilization(
        percent=_percent(max(app.slots_share, memory_share, loops_share)),
        slots_percent=_percent(app.slots_share),
        memory_percent=_percent(memory_share),
        loops_percent=_percent(loops_share),
        worker_loop_percent=_percent(worker_loop.busy_share),
        app_percent=_percent(max(movable_share, app.elastic_share)) if app.is_settled else None,
    )


def compute_own_use(worker_loop: LoopUse, app: AppLoad, *, cores: float, memory_share: float) -> OwnUse:
    """Return what a worker would use if no other process competed for its `cores`."""
    worker_share = max(worker_loop.own_share, worker_loop.cores / cores)
    # A plan sizes a shard worker's own loop separately, because its cost depends on the number of copies.
    shares = [worker_share] if app.is_stateless else []
    used_cores = worker_loop.cores
    for group in app.groups:
        shares.append(sum(loop.own_share for loop in group.loops) / group.size)
        used_cores += sum(loop.cores for loop in group.loops)
    shares.append(used_cores / cores)
    return OwnUse(
        loops_percent=_percent(max(shares)),
        worker_loop_percent=_percent(worker_share),
        memory_percent=_percent(memory_share),
    )


def _percent(share: float) -> float:
    return round(100 * min(1.0, share), 1)
