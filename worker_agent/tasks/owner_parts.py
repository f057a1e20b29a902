"""Assemble what serves the tasks on a worker's shards. A worker that holds no data does not import this module."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.background import run_in_background
from coordinator.features.auth.keys.grants import Grants
from coordinator.fleet.tasks.schemas import check_validator
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.data_parts import DataParts, TaskHooks
from worker_agent.tasks.blobs.service import BlobService
from worker_agent.tasks.cron_launches import launch_task
from worker_agent.tasks.jobless_loops import JoblessLoops
from worker_agent.tasks.load.unserved import Unserved
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.retention import released_holders
from worker_agent.tasks.quotas.service import QuotaService
from worker_agent.tasks.rpc.callers import Callers, check_user_access
from worker_agent.tasks.rpc.deliveries import Deliveries
from worker_agent.tasks.rpc.intake import Intake
from worker_agent.tasks.rpc.schedules import ScheduleService
from worker_agent.tasks.rpc.service import TaskService
from worker_agent.tasks.sources.host import Sources
from worker_agent.tasks.state_access import check_access
from worker_agent.tasks.users.caches import UserCaches
from worker_agent.tasks.users.service import UserService

if TYPE_CHECKING:
    from worker_agent.tasks.executor.executor import Executor


def create_task_hooks(client: AsyncClusterClient, executor: Executor | None) -> TaskHooks:
    """Return what the cluster's parts need to know about tasks."""
    return TaskHooks(
        launch_task=partial(launch_task, client.tasks, client.task_router),
        check_grant=check_access,
        released_holders=partial(released_holders, client.task_router.statuses),
        job_variables=executor.releases.job_variables if executor else None,
    )


def _find_missing_extra() -> str:
    """Return why this worker cannot accept tasks, or "". That is no problem until the cluster has an app."""
    try:
        check_validator()
    except ConfigError as error:
        return str(error)
    return ""


class OwnerParts:
    """A worker's owners, and the gRPC services around them."""

    def __init__(
        self,
        context: WorkerContext,
        data: DataParts,
        *,
        client: AsyncClusterClient,
        grants: Grants,
        tokens: TokenVerifier,
        unserved: Unserved,
        user_caches: UserCaches,
    ) -> None:
        config = context.config
        router = client.task_router
        core = data.state.core
        self._context = context
        self._client = client
        self._missing_extra = _find_missing_extra()
        callers = Callers(tokens, grants, router.catalog, config.tasks)

        # The owners, and the ways in which tasks reach them.
        self.owners = Owners(
            context.settings.id,
            config,
            shards=data.shards,
            core=core,
            catalog=router.catalog,
            quotas=client.quotas.policy_cache,
            grants=grants,
            clock=context.cluster_clock,
            cluster_version=context.cluster_version,
        )
        deliveries = Deliveries(client.internal.send_state, context.cluster_clock)
        self.intake = Intake(self.owners, router, callers, client.quotas, deliveries, config.tasks)
        self.owners.start(self.intake)
        self._sources = Sources(config.tasks.sources, data.shards, router)
        self.jobless_loops = JoblessLoops(data.shards, lambda: router.catalog.current)

        # The gRPC services.
        self.task_service = TaskService(
            self.owners,
            router,
            callers,
            self.intake,
            self._weight_of,
            unserved,
            has_session_lease=data.has_session_lease,
        )
        self.quota_service = QuotaService(
            data.shards, client.quotas, context.cluster_clock, grants, context.cluster_version
        )
        self.schedule_service = ScheduleService(
            self.owners, core.send, router, callers, arguments=self.intake.arguments
        )
        self.blob_service = BlobService(data.blobs, callers.identify, partial(check_user_access, self.owners))
        self.user_service = UserService(
            core,
            data.blobs,
            self.owners,
            disk=data.disk,
            caches=user_caches,
            has_issuer=bool(config.sign_in.issuer),
        )

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Read the message brokers, and look for loops without a job."""
        run_in_background(stack, self._sources.run(), self.jobless_loops.run())

    async def close_owners(self) -> None:
        """Stop what writes to the shards, before those close."""
        try:
            await self.owners.close()
        finally:
            await self.intake.arguments.close()

    def fill_metrics(self, metrics: NodeMetrics) -> None:
        """Add these parts' fields to the worker's metrics."""
        metrics.refuses_turns = self.owners.refuses_turns
        metrics.source_problems.extend(self._sources.problems)
        catalog = self._client.task_router.catalog.current
        if self._missing_extra and catalog and catalog.tasks:
            worker_id = self._context.settings.id
            metrics.source_problems.append(f"{worker_id} refuses the tasks of its shards: {self._missing_extra}")

    def _weight_of(self, instance_id: str) -> float:
        credentials = self._context.credentials
        return credentials.policy.message.weights.get(instance_id, 1.0) if credentials else 1.0
