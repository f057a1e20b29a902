"""Assemble what a worker keeps on its disk: shards with their state and blobs, and cron runs.

A stateless instance has none of that, and does not import this module. See `WorkerContext.holds_data`.

The parts also call what is built on top of them: the shards report to the session's driver, for example. A lambda
stands for such a call to a part that is built later. None is made before the worker starts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from coordinator.api.v1.session_pb2 import LaunchReport, NodeMetrics
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.runtime.background import run_in_background
from coordinator.features.auth.keys.grants import Grants
from worker_agent.cluster.blobs.backup import BlobBackups
from worker_agent.cluster.blobs.bucket import S3Bucket
from worker_agent.cluster.blobs.collector import BlobCollector, Released
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.context import STORES_DIRECTORY, WorkerContext
from worker_agent.cluster.cron.launcher import Launcher, LaunchStats
from worker_agent.cluster.cron.service import LaunchService
from worker_agent.cluster.cron.task_launch import LaunchTask
from worker_agent.cluster.replication.transport import Replication
from worker_agent.cluster.session.driver import SessionDriver
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.shards.context import replica_settings
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.shards.upkeep import DiskUpkeep
from worker_agent.cluster.state.interface import HostedShard
from worker_agent.cluster.state.service import StateService
from worker_agent.cluster.state.upkeep import Upkeep


@dataclass(frozen=True, kw_only=True)
class TaskHooks:
    """What the cluster's parts need from the side of tasks, which they may not import."""

    launch_task: LaunchTask
    """Submits the tasks of cron jobs."""
    check_grant: Callable[[Grants, Any, str], None]
    """Raises Forbidden unless a request to the State API is covered by the grant of the instance that sent it."""
    released_holders: Released
    """Returns which holders of blobs no longer need them."""
    job_variables: Callable[[], AbstractAsyncContextManager[Mapping[str, str] | None]] | None
    """Yields the environment of the app's release for a cron job. None if the worker runs no app."""


class ShardObserver(Protocol):
    """What runs on the shards whose primary is this worker."""

    def on_serving(self, shard: HostedShard, is_serving: bool) -> None: ...

    def on_repaired(self, shard: HostedShard) -> None: ...


class DataParts:
    """A worker's shards, state service, blobs and cron runs. Call `attach` before starting any of them."""

    def __init__(
        self,
        context: WorkerContext,
        session: WorkerSession,
        grants: Grants,
        hooks: TaskHooks,
        *,
        accepted_cluster_id: str,
    ) -> None:
        config = context.config
        self._context = context
        self._id = context.settings.id
        self._session = session

        # Shards, and the state in them.
        self.shards = self._create_shards(accepted_cluster_id)
        self.replication = self._create_replication()
        self.shards.attach(self.replication)
        check_grant = partial(hooks.check_grant, grants)
        self.state = StateService(self.shards, config.state, self._id, context.credentials, check_grant)
        self.state.core.disk_levels = self.shards.disk_levels
        self.upkeep = Upkeep(self.shards, self.state.core, config.state)
        self.disk = DiskUpkeep(self.shards)

        # Blobs.
        self.blobs = self._create_blobs()
        self.state.external = BlobBackups(self.blobs)
        self._blob_collector = BlobCollector(lambda: self.shards.shards, self.blobs, hooks.released_holders)

        # Cron runs.
        self.launch_stats = LaunchStats()
        self.launcher = self._create_launcher(hooks)
        self.launch_service = LaunchService(self.launcher, self._id)

    def attach(self, observer: ShardObserver, driver: SessionDriver) -> None:
        """Connect what these parts report to."""
        self._observer = observer
        self._driver = driver

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Start the periodic work on the shards' rows, files and blobs."""
        run_in_background(stack, self.upkeep.run(), self.disk.run(), self._blob_collector.run())

    def has_session_lease(self) -> bool:
        """Return whether the leader has recently confirmed this worker's session."""
        return self._session.has_lease(self._context.clock.monotonic())

    def fill_metrics(self, metrics: NodeMetrics, now_s: float) -> None:
        """Add these parts' fields to the worker's metrics. `now_s` is the time of the event loop."""
        shards = self.shards.shards
        metrics.write_ms = self.state.core.write_times.mean_ms(now_s)
        metrics.rejected_per_s = self.state.core.admission.rejected.per_s(now_s)
        metrics.running_launches = self.launcher.running
        metrics.unwritable_shards = sum(bool(shard.problem) for shard in shards)
        metrics.disk_level = self.disk.level if shards else 0

    # Building

    def _create_shards(self, accepted_cluster_id: str) -> Shards:
        context = self._context
        return Shards(
            self._id,
            context.directory / STORES_DIRECTORY,
            context.clock,
            settings=context.config.state,
            replica_settings=replica_settings(context.config),
            has_session_lease=self._session.has_lease,
            report=lambda report: self._driver.report_replica(report),
            on_serving=lambda shard, is_serving: self._observer.on_serving(shard, is_serving),
            on_repaired=lambda shard: self._observer.on_repaired(shard),
            on_successor=lambda address: self.state.expect(address),
            restored_cluster_id=accepted_cluster_id,
            slowdown=self._session.lateness.slowdown,
        )

    def _create_replication(self) -> Replication:
        return Replication(
            self._id,
            self._context.config.name,
            self._context.links,
            on_connected=self.shards.on_connected,
            on_lost=self.shards.on_lost,
            on_message=self.shards.on_message,
        )

    def _create_blobs(self) -> BlobRows:
        context = self._context
        settings = context.config.blobs
        bucket = None
        if settings.url != "embedded" and not context.settings.stateless:
            bucket = S3Bucket(settings.url, lambda: self._session.cluster_id)
        return BlobRows(self.state.core, bucket, settings, context.cluster_clock)

    def _create_launcher(self, hooks: TaskHooks) -> Launcher:
        context = self._context
        return Launcher(
            context.directory,
            context.settings,
            self._id,
            clock=context.clock,
            on_report=self._on_launch_report,
            has_lease=self.has_session_lease,
            # Use half of the leader's lease margin. The other half covers the kill and clock drift.
            lease_grace_s=0.5 * context.config.session.session_lease_s * (LEASE_MARGIN - 1.0),
            launch_task=hooks.launch_task,
            confinement=context.confinement,
            app_variables=hooks.job_variables,
        )

    def _on_launch_report(self, report: LaunchReport) -> None:
        self.launch_stats.count(report)
        self._driver.report_launch(report)
