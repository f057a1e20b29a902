"""Track a draining worker. Its shards and jobs move away; its tasks and cron runs finish in place.

A draining worker gets no launches while another worker is available, and none at all once it owns no jobs. Launches
committed before that are due within a second. The worker is therefore empty only if a heartbeat reports no runs
SETTLE_S after its last job has moved. Likewise, a task may still be on its way when the worker stops accepting tasks.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import click

from coordinator.api import records
from coordinator.api.conversion import to_proto
from coordinator.client import ClusterClient
from coordinator.common.console.formatting import local_time
from coordinator.common.console.nodes import get_node
from coordinator.common.model.formatting import format_names
from coordinator.features.cron.codec import job_spec_from_proto, launch_from_proto
from coordinator.features.cron.launches.retries import should_retry_loss

SETTLE_S = 1.5
"""Launches are committed up to a second early by the leader's clock. The rest allows for clock skew."""
REFRESH_S = 5.0
"""How often to list runs while their count is unchanged. Listing is expensive because it queries every job."""
LAUNCHES_MAX = 10_000
"""The most launches a master returns in one response."""
_ON_A_WORKER = ("committed", "running")

drain_timeout_option = click.option(
    "--wait-timeout",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=3600.0,
    show_default=True,
    help="Seconds for the drain.",
)


@dataclass(frozen=True, slots=True)
class ActiveRun:
    """A launch that is committed to a worker or running on it."""

    job_id: str
    since_unix_ms: int
    is_retried: bool
    """Whether the launch is retried if its worker stops now."""

    def __str__(self) -> str:
        return f"{self.job_id} since {local_time(self.since_unix_ms)}"


def runs_of(view: records.NodeView) -> int:
    """Return the run count from the worker's last heartbeat, or 0 if it is disconnected."""
    return view.metrics.running_launches if view.connected else 0


def runs_on(client: ClusterClient, node_id: str) -> list[ActiveRun]:
    """Fetch a worker's runs from the masters, oldest first."""
    found = []
    for view in client.cron.list().jobs:
        if view.job.spec.every_machine:  # Its copies are listed too.
            continue
        if not view.running:
            continue
        spec = job_spec_from_proto(to_proto(view.job.spec))
        for launch in client.cron.history(job_id=spec.id, latest=LAUNCHES_MAX).launches:
            if launch.worker == node_id and launch.state in _ON_A_WORKER:
                since_unix_ms = launch.started_unix_ms or launch.due_unix_ms or launch.scheduled_at_unix_ms
                found.append(
                    ActiveRun(spec.id, since_unix_ms, should_retry_loss(spec, launch_from_proto(to_proto(launch))))
                )
    return sorted(found, key=lambda run: run.since_unix_ms)


class DrainMonitor:
    """Reports what remains on a draining worker. With `force`, it does not wait for tasks or cron runs."""

    def __init__(
        self, client: ClusterClient, node_id: str, force: bool = False, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._node_id = node_id
        self._force = force
        self._now = now
        self._jobless_since_s: float | None = None
        self._job_ids: list[str] = []
        """The jobs that the worker owns. They are listed again only when their number changes."""
        self._runs: list[ActiveRun] = []
        self._count = 0
        """The worker's run count at the last refresh. Includes runs of deleted jobs."""
        self._refreshed_at_s = float("-inf")

    def left(self) -> str | None:
        """Describe what the drain is waiting for, or return None if it is complete."""
        view, now_s = get_node(self._client, self._node_id), self._now()
        if moving := self._moving_text(view):
            self._jobless_since_s = None
            return f"{self._node_id}: {moving}"
        if self._force:
            return None
        if view.connected and view.metrics.accepts_tasks:
            self._jobless_since_s = None
            return f"{self._node_id}: still accepting tasks"
        if self._jobless_since_s is None:
            self._jobless_since_s = now_s
        count = runs_of(view)
        if not count or count != self._count or now_s >= self._refreshed_at_s + REFRESH_S:
            self._refresh(view)
        if runs := "; ".join(filter(None, [_tasks_text(view), self._runs_text()])):
            return f"{self._node_id}: {runs}"
        reported_at_s = now_s - (max(0, view.heartbeat_age_ms) / 1_000 if view.connected else 0)
        is_settled = reported_at_s >= self._jobless_since_s + SETTLE_S
        return None if is_settled else f"{self._node_id}: no shards and no jobs left; a run may be about to begin"

    def left_behind(self) -> str:
        """Describe what remains and what stopping the worker would do to its runs. Return "" if it is empty."""
        view = get_node(self._client, self._node_id)
        self._refresh(view)
        parts = [self._moving_text(view), _tasks_text(view), self._runs_text()]
        ends = [f"{run.job_id} {'starts over elsewhere' if run.is_retried else 'is lost'}" for run in self._runs]
        if _tasks_text(view):
            ends.append("its tasks are interrupted")
        if ends:
            parts.append(f"if {self._node_id} is stopped now, {', '.join(dict.fromkeys(ends))}")
        return "; ".join(filter(None, parts))

    def _refresh(self, view: records.NodeView) -> None:
        # An instance has no runs, and its own certificate may not list jobs.
        self._runs = [] if view.node.is_stateless else runs_on(self._client, self._node_id)
        self._count, self._refreshed_at_s = runs_of(view), self._now()

    def _moving_text(self, view: records.NodeView) -> str:
        """Describe the shards and jobs that have yet to move, or return ""."""
        if not (view.replicas or view.joining or view.jobs):
            return ""
        text = f"{view.replicas} shards and {view.jobs} jobs left, {view.primaries} as primary"
        # An instance's own certificate may not list jobs.
        if not view.jobs or view.node.is_stateless:
            return text
        if len(self._job_ids) != view.jobs:
            jobs = [each.job for each in self._client.cron.list().jobs]
            self._job_ids = sorted(job.spec.id for job in jobs if job.owner == self._node_id and not job.machine)
        return f"{text}; waiting for another owner of {format_names(self._job_ids)}" if self._job_ids else text

    def _runs_text(self) -> str:
        names = [str(run) for run in self._runs]
        if self._count > len(names):
            names.append(f"{self._count - len(names)} more reported by the worker")
        return f"runs left: {', '.join(names)}" if names else ""


def _tasks_text(view: records.NodeView) -> str:
    """Describe the tasks in the worker's last heartbeat, or return ""."""
    return f"tasks left: {view.metrics.running_tasks}" if view.connected and view.metrics.running_tasks else ""
