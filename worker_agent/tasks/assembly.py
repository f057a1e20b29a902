"""Assemble the parts that run tasks on a worker's shards. daemon/agent.py starts and stops them in order.

    clients, gateway --> task service --> intake --> owners, dispatcher --> shards
                                                        |<--> executor --> handler processes        with --app

The executor already exists, because foundation.py has begun to load the app.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import (
    app_pb2,
    app_pb2_grpc,
    blob_pb2,
    blob_pb2_grpc,
    dispatch_pb2,
    dispatch_pb2_grpc,
    quota_pb2,
    quota_pb2_grpc,
    schedule_pb2,
    schedule_pb2_grpc,
    task_pb2,
    task_pb2_grpc,
    user_pb2,
    user_pb2_grpc,
)
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.threads import in_thread
from coordinator.fleet.tasks.schemas import check_validator
from worker_agent.cluster.assembly import ClusterParts, TaskHooks
from worker_agent.cluster.blobs.service import BlobService
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.load.sampler import LoadSampler
from worker_agent.cluster.load.utilization import AppLoad
from worker_agent.cluster.task_layer import TaskTelemetry
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.cluster.telemetry.unserved import Unserved
from worker_agent.common.process.confinement.plan import app_directory
from worker_agent.common.process.stop_barrier import StopBarrier, wait_for_instances
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.tasks.cron_launches import launch_task
from worker_agent.tasks.jobless_loops import JoblessLoops
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.retention import released_holders
from worker_agent.tasks.quotas.service import QuotaService
from worker_agent.tasks.releases.mirror import ReleaseMirror
from worker_agent.tasks.releases.store import ReleaseStore
from worker_agent.tasks.rpc.app import AppService
from worker_agent.tasks.rpc.authentication import Authentication
from worker_agent.tasks.rpc.callers import Callers, check_user_access
from worker_agent.tasks.rpc.deliveries import Deliveries
from worker_agent.tasks.rpc.intake import Intake
from worker_agent.tasks.rpc.schedules import ScheduleService
from worker_agent.tasks.rpc.service import TaskService
from worker_agent.tasks.sources.host import Sources
from worker_agent.tasks.state_access import check_access
from worker_agent.tasks.users.service import UserService

if TYPE_CHECKING:  # A worker without an app or without a gateway does not load these.
    from worker_agent.tasks.executor.executor import Executor
    from worker_agent.tasks.gateway.ports import HttpPorts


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


class TaskParts:
    """A worker's owners, the gRPC services around them, its gateway and its executor. Implements `TaskLayerParts`."""

    def __init__(
        self,
        context: WorkerContext,
        cluster: ClusterParts,
        *,
        client: AsyncClusterClient,
        executor: Executor | None,
        releases: ReleaseStore,
        archives: ArchiveStorage,
    ) -> None:
        config = context.config
        router = client.task_router
        core = cluster.state.core
        self._context = context
        self._client = client
        self._node = cluster.node
        self._releases = releases
        self.executor = executor
        self.unserved = Unserved()
        self._missing_extra = _find_missing_extra()

        # Who is calling.
        self._authentication = Authentication(config.sign_in, client, context.clock)
        self.tokens = self._authentication.tokens
        callers = Callers(self.tokens, cluster.grants, router.catalog, config.tasks)

        # The owners, and the ways in which tasks reach them.
        self.owners = Owners(
            self._node.id,
            config,
            shards=cluster.shards,
            core=core,
            catalog=router.catalog,
            quotas=client.quotas.policy_cache,
            grants=cluster.grants,
            clock=context.cluster_clock,
            cluster_version=context.cluster_version,
        )
        deliveries = Deliveries(client.internal.send_state, context.cluster_clock)
        self.intake = Intake(self.owners, router, callers, client.quotas, deliveries, config.tasks)
        self.owners.start(self.intake)
        self._sources = Sources(config.tasks.sources, cluster.shards, router)
        self._jobless_loops = JoblessLoops(cluster.shards, lambda: router.catalog.current)

        # The gRPC services.
        self.task_service = TaskService(self.owners, router, callers, self.intake, self._weight_of, self.unserved)
        self.quota_service = QuotaService(
            cluster.shards, client.quotas, context.cluster_clock, cluster.grants, context.cluster_version
        )
        self.schedule_service = ScheduleService(
            self.owners, core.send, router, callers, arguments=self.intake.arguments
        )
        self.blob_service = BlobService(cluster.blobs, callers.identify, partial(check_user_access, self.owners))
        self.user_service = UserService(
            core,
            cluster.blobs,
            self.owners,
            disk=cluster.disk,
            sdk=SdkSettings.from_config(config, app_directory(config, self._node.id)),
            forget=executor.forget if executor else None,
            has_issuer=bool(config.sign_in.issuer),
        )
        self.app_service = AppService(executor, self._node.id, store=releases, storage=archives)

        # What only some workers start.
        self._ports: HttpPorts | None = None
        self._tasks_ended: StopBarrier | None = None
        self._requests_ended: StopBarrier | None = None

        self.telemetry = self._create_telemetry()

    def _create_telemetry(self) -> TaskTelemetry:
        executor = self.executor
        recorded = executor.recorded if executor else RecordedMetrics(self._context.clock.monotonic())
        return TaskTelemetry(
            recorded=recorded,
            latencies=(recorded.observations, self.owners.metrics.observations),
            dispatcher=self.owners,
            collector=self.owners.metrics,
            app_load=self._app_load,
            application=executor,
            app_problem=lambda: executor.problem if executor else "",
            tasks_waiting=lambda: self.owners.waiting,
            measure_budgets=self.quota_service.measure_budgets,
            expiring_tokens=self.tokens.expiring,
            fill_metrics=self._fill_metrics,
            on_heartbeat=self._on_heartbeat,
            fill_shard_stats=self._jobless_loops.add_to,
        )

    @property
    def shard_observer(self) -> Owners:
        """What runs on the shards whose primary is this worker."""
        return self.owners

    def add_services(self, registrar: Any) -> list[str]:
        """Add the gRPC services to a server, and return their full names."""
        task_pb2_grpc.add_TaskServiceServicer_to_server(self.task_service, registrar)
        dispatch_pb2_grpc.add_DispatchServiceServicer_to_server(self.task_service, registrar)
        quota_pb2_grpc.add_QuotaServiceServicer_to_server(self.quota_service, registrar)
        schedule_pb2_grpc.add_ScheduleServiceServicer_to_server(self.schedule_service, registrar)
        blob_pb2_grpc.add_BlobServiceServicer_to_server(self.blob_service, registrar)
        user_pb2_grpc.add_UserServiceServicer_to_server(self.user_service, registrar)
        app_pb2_grpc.add_AppServiceServicer_to_server(self.app_service, registrar)
        # The masters serve the other service of quota.proto.
        names = [quota_pb2.DESCRIPTOR.services_by_name["QuotaService"].full_name]
        for module in (task_pb2, dispatch_pb2, schedule_pb2, blob_pb2, user_pb2, app_pb2):
            names += [service.full_name for service in module.DESCRIPTOR.services_by_name.values()]
        return names

    # Starting. Each method leaves on the stack what undoes it.

    def start_tokens(self, stack: AsyncExitStack) -> None:
        """Follow the cluster's bearer tokens, and the keys of the sign-in provider."""
        stack.push_async_callback(self._authentication.close)
        self._authentication.start_polling()

    async def prepare_gateway(self, stack: AsyncExitStack) -> None:
        """Take the HTTP ports, if this worker has a gateway."""
        if self.executor is None or "gateway" not in self._context.endpoints:
            return
        from worker_agent.tasks.gateway.ports import HttpPorts

        self._ports = HttpPorts(
            self._context, self._client, tokens=self.tokens, executor=self.executor, unserved=self.unserved
        )
        await self._ports.bind(stack)

    def start_upkeep(self, stack: AsyncExitStack) -> None:
        """Read the message brokers, look for loops without a job, and keep copies of the releases beside shards."""
        run_in_background(stack, self._sources.run(), self._jobless_loops.run())
        if not self._context.settings.stateless:
            mirror = ReleaseMirror(self._releases, self._context.masters, self._client.task_router.catalog)
            run_in_background(stack, mirror.run())

    async def start_gateway(self, stack: AsyncExitStack, *, health: Callable[[], str]) -> None:
        """Start the HTTP gateway, if this worker has one."""
        if self._ports:
            await self._ports.start(stack, health=health)

    async def join_stop_barriers(self, stack: AsyncExitStack) -> None:
        """Let the workers that share a machine wait for each other in `drain`."""
        if self._context.share:
            directory = self._context.directory.parent
            self._tasks_ended = await in_thread(StopBarrier, directory, "tasks")
            stack.callback(self._tasks_ended.close)
            self._requests_ended = await in_thread(StopBarrier, directory, "requests")
            stack.callback(self._requests_ended.close)

    def start_executor(self, sampler: LoadSampler) -> None:
        """Register the app, if there is one, and begin to take tasks. The foundation closes the executor."""
        if self.executor is not None:
            addresses = self._ports.addresses if self._ports else {}
            self.executor.start(
                sampler,
                incarnation=self._node.incarnation,
                grpc_address=self._node.grpc_address,
                gateway_address=addresses.get("gateway", ""),
                critical_address=addresses.get("critical", ""),
            )

    async def drain(self, step_grace_s: float) -> None:
        """Finish the steps in flight. The gateway stays open meanwhile, because it may be streaming their output."""
        leaving = []
        if self._ports:
            leaving.append(self._ports.leave())
        if self.executor:
            leaving.append(self.executor.drain(step_grace_s))
        await asyncio.gather(*leaving)

    async def close_gateway(self, step_grace_s: float) -> None:
        """Close the gateway after `drain`, together with the machine's other workers and instances if all stop."""
        settings = self._context.settings
        # Only Ctrl-C shortens this worker's grace, and it does not reach the instances.
        instances_timeout_s = settings.step_grace_s + 2 * settings.stop_grace_s
        others = [wait_for_instances(self._context.directory.parent, instances_timeout_s)]
        if self._tasks_ended:
            others.append(self._tasks_ended.arrive(step_grace_s))
        await asyncio.gather(*others)
        if self._ports:
            await self._ports.close()
        if self._requests_ended:
            await self._requests_ended.arrive(settings.stop_grace_s)

    async def close_owners(self) -> None:
        """Stop what writes to the shards, before those close."""
        try:
            await self.owners.close()
        finally:
            await self.intake.arguments.close()

    async def close_services(self) -> None:
        """Release what the gRPC services hold, once the server has stopped."""
        await self.quota_service.close()

    def _app_load(self) -> AppLoad:
        load = self.executor.app_load() if self.executor else AppLoad()
        return load._replace(gateway_loop=self._ports.loop_use if self._ports else None)

    def _on_heartbeat(self, metrics: NodeMetrics) -> None:
        if self.executor is not None:
            self.executor.set_maintenance(metrics.is_in_maintenance)
        metrics.unserved_ms = self.unserved.take_ms(asyncio.get_running_loop().time())

    def _fill_metrics(self, metrics: NodeMetrics) -> None:
        metrics.refuses_turns = self.owners.refuses_turns
        metrics.source_problems.extend(self._sources.problems)
        catalog = self._client.task_router.catalog.current
        if self._missing_extra and catalog and catalog.tasks:
            metrics.source_problems.append(f"{self._node.id} refuses the tasks of its shards: {self._missing_extra}")
        executor = self.executor
        if executor is None:
            return
        if self._ports:
            self._ports.fill_metrics(metrics)
        metrics.running_tasks = executor.running
        metrics.accepts_tasks = executor.accepts_tasks
        metrics.app_error = executor.app_error
        metrics.block_note = executor.block_note
        executor.fill_report(metrics.app_report)
        metrics.confinement_gaps.extend(executor.sandboxes.gaps)

    def _weight_of(self, instance_id: str) -> float:
        credentials = self._context.credentials
        return credentials.policy.message.weights.get(instance_id, 1.0) if credentials else 1.0
