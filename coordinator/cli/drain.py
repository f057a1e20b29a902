"""What a worker that is being emptied still has: shards and jobs, which move away, and runs, which end where they are.

A worker that drains gets no launch while another one serves, and none at all once it has no job any more
(control/job_workers.py): from then on its runs get fewer. What had been committed for it before is due within a second
(control/ahead.py), so it is empty only when nothing runs SETTLE_S after its last job has gone.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from coordinator.api.v1 import cluster_pb2, types_pb2
from coordinator.cli.formatting import local_time
from coordinator.client import ClusterClient
from coordinator.cron.codec import job_spec_from_proto, launch_from_proto
from coordinator.cron.launches.retries import may_follow_loss
from coordinator.model.errors import RefusalReason, Refused

SETTLE_S = 1.5
"""A launch is committed up to a second before it is due, by the leader's clock; others may be behind."""
LOOK_EVERY_S = 5.0
"""Who runs what is a question about all jobs. While the worker counts as many runs as before it is asked so rarely."""
LAUNCHES_MAX = 10_000
"""As many as a master tells at once."""
_ON_A_WORKER = (types_pb2.LAUNCH_STATE_COMMITTED, types_pb2.LAUNCH_STATE_RUNNING)


@dataclass(frozen=True, slots=True)
class Run:
    """A launch that is committed for a worker, or runs there."""

    job_id: str
    since_unix_ms: int
    starts_over: bool
    """True when another attempt follows if its worker stops now."""

    def __str__(self) -> str:
        return f"{self.job_id} since {local_time(self.since_unix_ms)}"


def ask_node(client: ClusterClient, node_id: str) -> cluster_pb2.NodeView:
    """One worker. Raises Refused when there is none of this name."""
    for view in client.nodes.list(node_id=node_id).nodes:
        if view.node.id == node_id:
            return view
    raise Refused(RefusalReason.NOT_FOUND, f"no worker is called {node_id!r}; `clusterctl nodes list` names them")


def runs_of(view: cluster_pb2.NodeView) -> int:
    """How many runs the worker has by its own latest word; 0 when it is not there."""
    return view.metrics.running_launches if view.connected else 0


def runs_on(client: ClusterClient, node_id: str) -> list[Run]:
    """The runs of a worker that the masters know of, the oldest first."""
    found = []
    for view in client.cron.list().jobs:
        if not view.running:
            continue
        spec = job_spec_from_proto(view.job.spec)
        for launch in client.cron.history(job_id=spec.id, latest=LAUNCHES_MAX).launches:
            if launch.worker == node_id and launch.state in _ON_A_WORKER:
                since_unix_ms = launch.started_unix_ms or launch.due_unix_ms or launch.scheduled_at_unix_ms
                found.append(Run(spec.id, since_unix_ms, may_follow_loss(spec, launch_from_proto(launch))))
    return sorted(found, key=lambda run: run.since_unix_ms)


class Emptying:
    """Follows a worker until it is empty; with `force` only until it has no shards and no jobs."""

    def __init__(
        self, client: ClusterClient, node_id: str, force: bool = False, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._node_id = node_id
        self._force = force
        self._now = now
        self._jobless_since_s: float | None = None
        self._runs: list[Run] = []
        self._count = 0
        """How many runs the worker counted when they were looked at: also those of jobs that were deleted."""
        self._looked_at_s = float("-inf")

    def left(self) -> str | None:
        """What is waited for, for people; None when there is nothing."""
        view, now_s = ask_node(self._client, self._node_id), self._now()
        if moving := _moving_text(view):
            self._jobless_since_s = None
            return f"{self._node_id}: {moving}"
        if self._force:
            return None
        if self._jobless_since_s is None:
            self._jobless_since_s = now_s
        count = runs_of(view)
        if not count or count != self._count or now_s >= self._looked_at_s + LOOK_EVERY_S:
            self._look(count)
        if runs := self._runs_text():
            return f"{self._node_id}: {runs}"
        is_settled = now_s >= self._jobless_since_s + SETTLE_S
        return None if is_settled else f"{self._node_id}: no shards and no jobs left; a run may be about to begin"

    def left_behind(self) -> str:
        """What the worker still has, and what becomes of its runs when it is stopped now; empty when it has nothing."""
        view = ask_node(self._client, self._node_id)
        self._look(runs_of(view))
        parts = [_moving_text(view), self._runs_text()]
        if self._runs:
            ends = [f"{run.job_id} {'starts over elsewhere' if run.starts_over else 'is lost'}" for run in self._runs]
            parts.append(f"if {self._node_id} is stopped now, {', '.join(dict.fromkeys(ends))}")
        return "; ".join(filter(None, parts))

    def _look(self, count: int) -> None:
        self._runs, self._count, self._looked_at_s = runs_on(self._client, self._node_id), count, self._now()

    def _runs_text(self) -> str:
        names = [str(run) for run in self._runs]
        if self._count > len(names):
            names.append(f"{self._count - len(names)} more by the worker's own count")
        return f"runs left: {', '.join(names)}" if names else ""


def _moving_text(view: cluster_pb2.NodeView) -> str:
    """What has yet to move away; empty when nothing has."""
    if not (view.replicas or view.joining or view.jobs):
        return ""
    return f"{view.replicas} shards and {view.jobs} jobs left, {view.primaries} as primary"
