"""Assemble the parts that run tasks on a worker's shards. daemon/agent.py starts and stops them in order.

    clients, gateway --> task service --> intake --> owners, dispatcher --> shards
                                                        |<--> executor --> handler processes        with --app

The executor already exists, because foundation.py has begun to load the app. owner_parts.py builds the owners.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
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
from coordinator.common.metrics.samples import Sample
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.grpc.handlers import placeholder
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.confinement.plan import app_directory
from worker_agent.cluster.assembly import ClusterParts
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.load.sampler import LoadSampler
from worker_agent.cluster.load.utilization import AppLoad
from worker_agent.cluster.task_layer import TaskTelemetry
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.tasks.load.unserved import Unserved
from worker_agent.tasks.releases.mirror import ReleaseMirror
from worker_agent.tasks.releases.store import ReleaseStore
from worker_agent.tasks.rpc.app import AppService
from worker_agent.tasks.rpc.authentication import Authentication
from worker_agent.tasks.stop_barrier import StopBarrier, wait_for_instances
from worker_agent.tasks.users.caches import InstanceUserService, UserCaches

if TYPE_CHECKING:  # A worker without data, without an app or without a gateway does not load these.
    from worker_agent.cluster.data_parts import ShardObserver
    from worker_agent.tasks.executor.executor import Executor
    from worker_agent.tasks.gateway.ports import HttpPorts
    from worker_agent.tasks.owner_parts import OwnerParts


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
        self._context = context
        self._client = client
        self._node = cluster.node
        self._releases = releases
        self.executor = executor
        self.unserved = Unserved()

        # Who is calling.
        self._authentication = Authentication(config.sign_in, client, context.clock)
        self.tokens = self._authentication.tokens

        # The owners and the gRPC services.
        sdk = SdkSettings.from_config(config, app_directory(config, self._node.id))
        self._user_caches = UserCaches(sdk, executor.forget if executor else None)
        self._owning: OwnerParts | None = None
        if cluster.data:
            from worker_agent.tasks.owner_parts import OwnerParts

            self._owning = OwnerParts(
                context,
                cluster.data,
                client=client,
                grants=cluster.grants,
                tokens=self.tokens,
                unserved=self.unserved,
                user_caches=self._user_caches,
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
        owning = self._owning
        owners = owning.owners if owning else None
        return TaskTelemetry(
            recorded=recorded,
            latencies=(recorded.observations, owners.metrics.observations) if owners else (recorded.observations,),
            dispatcher=owners,
            collector=owners.metrics if owners else None,
            app_load=self._app_load,
            application=executor,
            app_problem=lambda: executor.problem if executor else "",
            tasks_waiting=lambda: owners.waiting if owners else 0,
            measure_budgets=self._measure_budgets,
            expiring_tokens=self.tokens.expiring,
            fill_metrics=self._fill_metrics,
            on_heartbeat=self._on_heartbeat,
            fill_shard_stats=owning.jobless_loops.add_to if owning else lambda _: None,
        )

    @property
    def shard_observer(self) -> ShardObserver | None:
        """What runs on the shards whose primary is this worker."""
        return self._owning.owners if self._owning else None

    def add_services(self, registrar: Any) -> list[str]:
        """Add the gRPC services to a server, and return their full names."""
        owning = self._owning
        tasks = owning.task_service if owning else placeholder(task_pb2_grpc.TaskServiceServicer)
        dispatch = owning.task_service if owning else placeholder(dispatch_pb2_grpc.DispatchServiceServicer)
        quotas = owning.quota_service if owning else placeholder(quota_pb2_grpc.QuotaServiceServicer)
        schedules = owning.schedule_service if owning else placeholder(schedule_pb2_grpc.ScheduleServiceServicer)
        blobs = owning.blob_service if owning else placeholder(blob_pb2_grpc.BlobServiceServicer)
        users = owning.user_service if owning else InstanceUserService(self._user_caches)  # type: ignore[abstract]
        task_pb2_grpc.add_TaskServiceServicer_to_server(tasks, registrar)
        dispatch_pb2_grpc.add_DispatchServiceServicer_to_server(dispatch, registrar)
        quota_pb2_grpc.add_QuotaServiceServicer_to_server(quotas, registrar)
        schedule_pb2_grpc.add_ScheduleServiceServicer_to_server(schedules, registrar)
        blob_pb2_grpc.add_BlobServiceServicer_to_server(blobs, registrar)
        user_pb2_grpc.add_UserServiceServicer_to_server(users, registrar)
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
        if self._owning:
            self._owning.start_upkeep(stack)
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
        if self._owning:
            await self._owning.close_owners()

    async def close_services(self) -> None:
        """Release what the gRPC services hold, once the server has stopped."""
        if self._owning:
            await self._owning.quota_service.close()

    async def _measure_budgets(self) -> Sample:
        return await self._owning.quota_service.measure_budgets() if self._owning else Sample()

    def _app_load(self) -> AppLoad:
        load = self.executor.app_load() if self.executor else AppLoad()
        return load._replace(gateway_loop=self._ports.loop_use if self._ports else None)

    def _on_heartbeat(self, metrics: NodeMetrics) -> None:
        if self.executor is not None:
            self.executor.set_maintenance(metrics.is_in_maintenance)
        metrics.unserved_ms = self.unserved.take_ms(asyncio.get_running_loop().time())

    def _fill_metrics(self, metrics: NodeMetrics) -> None:
        if self._owning:
            self._owning.fill_metrics(metrics)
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
