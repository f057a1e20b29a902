"""Compute a worker's utilization: the highest of its shares of slots, memory and event loops. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordinator.api.v1.session_pb2 import Utilization
from worker_agent.load.loops import LoopUse


class HandlerGroup(NamedTuple):
    """Handler processes among which the same tasks are divided."""

    loops: Sequence[LoopUse]
    processes_max: int
    """How many the instance would start if they were busy."""


class AppLoad(NamedTuple):
    """What an instance's app is using. The default stands for a worker without an app."""

    slots_share: float = 0.0
    """That of the fullest pool."""
    groups: Sequence[HandlerGroup] = ()


def compute_utilization(worker_loop: LoopUse, app: AppLoad, *, cores: float, memory_share: float) -> Utilization:
    """Return the utilization of a worker that may use `cores`."""
    loop_shares = [worker_loop.busy_share]
    cores_used = worker_loop.cores
    for group in app.groups:
        busy = sum(loop.busy_share for loop in group.loops)
        loop_shares.append(busy / max(1, group.processes_max, len(group.loops)))
        cores_used += sum(loop.cores for loop in group.loops)
    # Under a CPU quota the loops look idle until they have used it up, and then they all stop.
    loop_shares.append(cores_used / cores)
    loops_share = max(loop_shares)
    return Utilization(
        percent=_percent(max(app.slots_share, memory_share, loops_share)),
        slots_percent=_percent(app.slots_share),
        memory_percent=_percent(memory_share),
        loops_percent=_percent(loops_share),
        worker_loop_percent=_percent(worker_loop.busy_share),
    )


def _percent(share: float) -> float:
    return round(100 * min(1.0, share), 1)
