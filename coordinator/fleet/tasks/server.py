"""Serve the task catalog on the masters."""

from __future__ import annotations

import asyncio
import hashlib
import operator
from copy import copy

from coordinator.api.v1 import catalog_pb2, cluster_pb2, command_pb2
from coordinator.api.v1.catalog_pb2_grpc import CatalogServiceServicer, add_CatalogServiceServicer_to_server
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.types_pb2 import Node
from coordinator.common.model import NodeState
from coordinator.common.model.errors import Forbidden, RefusalReason, Refused
from coordinator.common.rpc import digests
from coordinator.common.tls.constraints import allows_gateway, require_pools
from coordinator.common.tls.interceptor import caller_of, constraints_of_caller
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, Problem, ServerPart, Service, require_leader
from coordinator.features.cron.machine.tables import LOOPS
from coordinator.features.policy.machine import POLICY
from coordinator.fleet.tasks import catalog
from coordinator.fleet.tasks.ownership import require_cross_user, require_names, require_stages
from coordinator.fleet.tasks.usage import SharedUsage

SESSION_WAIT_S = 2.0
SESSION_POLL_S = 0.02


class CatalogService(CatalogServiceServicer):
    """Implements CatalogService. Any master answers reads, and registrations go through Raft."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._response = catalog_pb2.GetCatalogResponse()
        self._definitions = catalog_pb2.Catalog()
        """The catalog without instances."""
        self._definitions_digest = b""
        self._sources: tuple[object, ...] = (None,)
        """The immutable maps that `_response` was built from."""

    async def GetCatalog(self, request: catalog_pb2.GetCatalogRequest, context: Call) -> catalog_pb2.GetCatalogResponse:
        """Return the catalog, unless the caller already has this version."""
        response = self._select(await self._master.read(request.consistency, context), request.instance_id)
        if request.known_version == response.version:
            return catalog_pb2.GetCatalogResponse(version=response.version, digest=response.digest)
        return response

    def instance_digest(self, state: State, instance_id: str) -> bytes:
        """Return the digest of the definitions and this instance's row. Changes of other instances do not affect it."""
        instance = self._encode(state).catalog.instances.get(instance_id)
        content = b"" if instance is None else instance.SerializeToString(deterministic=True)
        return hashlib.sha256(self._definitions_digest + content).digest()

    def _select(self, state: State, instance_id: str) -> catalog_pb2.GetCatalogResponse:
        whole = self._encode(state)
        if not instance_id:
            return whole
        response = catalog_pb2.GetCatalogResponse(
            catalog=self._definitions, version=whole.version, digest=self.instance_digest(state, instance_id)
        )
        if instance_id in whole.catalog.instances:
            response.catalog.instances[instance_id].CopyFrom(whole.catalog.instances[instance_id])
        return response

    def _encode(self, state: State) -> catalog_pb2.GetCatalogResponse:
        """Return the catalog, which is built once per change."""
        tables = (*catalog.PART.tables, LOOPS, POLICY, catalog.RELEASE_NUMBERS)
        sources = (
            state.nodes,
            state.settings.cron_paused,
            state.settings.is_on_hold,
            state.cluster_id,
            state.cluster_version,
            state.lossy_recoveries,
            *(table.of(state) for table in tables),
        )
        if not all(map(operator.is_, sources, self._sources, strict=False)):
            # The version is a Raft index at which this catalog was current, so it is comparable between masters.
            self._response = catalog_pb2.GetCatalogResponse(catalog=catalog.build_catalog(state), version=state.index)
            self._definitions = copy(self._response.catalog)
            self._definitions.ClearField("instances")
            self._response.digest, self._definitions_digest = map(_digest, (self._response.catalog, self._definitions))
            self._sources = sources
        return self._response

    async def RegisterApp(
        self, request: catalog_pb2.RegisterAppRequest, context: Call
    ) -> catalog_pb2.RegisterAppResponse:
        """Register an instance, with its app's task and pipeline definitions, in the catalog."""
        catalog.check_registration(request)  # Keeps oversized requests out of the log.
        if (caller := caller_of(context)) and caller.id != request.instance.id:
            raise Forbidden(f"{caller.uri} may not register an app for instance {request.instance.id!r}")
        require_pools(request.instance.id, catalog.pool_names(request), constraints := constraints_of_caller(context))
        if constraints is not None and not constraints.holds_shards:
            for task in request.tasks:
                require_cross_user(request.instance.id, task, self._master.config.tasks.pool(task.pool))
            state = await self._master.read(cluster_pb2.CONSISTENCY_STALE, context)
            require_names(request, catalog.TASKS.of(state), self._master.config.tasks)
            require_stages(request, catalog.TASKS.of(state), self._master.config.tasks)
        if request.instance.gateway_address and not allows_gateway(constraints):
            advice = "get a join token or certificate with --gateway"
            raise Forbidden(f"instance {request.instance.id} may not register an HTTP gateway; {advice}")
        await self._wait_for_session(request.instance, context)
        if request.unless_healthy_pools:
            await self._require_no_healthy_peer(request, context)
        command = command_pb2.Command(register_app=catalog_pb2.RegisterApp(app=request, constraints=constraints))
        try:
            await self._master.submit(command, request.request_id, context)
        except Refused as error:
            if error.reason is RefusalReason.PRECONDITION:  # See ownership.py.
                raise Forbidden(str(error)) from None
            raise
        return catalog_pb2.RegisterAppResponse()

    async def _require_no_healthy_peer(self, request: catalog_pb2.RegisterAppRequest, context: Call) -> None:
        """Raise Refused if another instance of `unless_healthy_pools` passes its health checks or has not reported.

        If they all fail, the cause is probably shared, such as a provider's outage, and not this instance's new code.
        """
        require_leader(self._master)
        for peer in catalog.present_instances(await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)):
            if peer.id != request.instance.id and any(pool in peer.slots for pool in request.unless_healthy_pools):
                # A new leader has no reports yet. The overall verdict would mislead, because a failover degrades it.
                metrics = self._master.heartbeat(peer.id)
                if metrics is None or {"degraded", "unhealthy"}.isdisjoint(metrics.health_checks.values()):
                    problem = "it changes task definitions, and fails a health check that other instances pass"
                    raise Refused(RefusalReason.PRECONDITION, f"{problem}; fix the check or restore the code")

    async def _wait_for_session(self, instance: catalog_pb2.AppInstance, context: Call) -> None:
        """Raise Forbidden unless the process is a live member. A starting one opens its session at the same time."""
        for _ in range(round(SESSION_WAIT_S / SESSION_POLL_S)):
            node = (await self._master.read(cluster_pb2.CONSISTENCY_STALE, context)).nodes.get(instance.id)
            if node and node.incarnation == instance.incarnation and node.state not in (NodeState.DOWN, NodeState.LEFT):
                return
            await asyncio.sleep(SESSION_POLL_S)
        await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)  # Without a leader, say that instead.
        raise Forbidden(f"this process of worker {instance.id} has no session; it must join before it registers an app")

    async def DeleteDefinitions(
        self, request: catalog_pb2.DeleteDefinitionsRequest, context: Call
    ) -> catalog_pb2.DeleteDefinitionsResponse:
        """Delete task and pipeline definitions."""
        await self._master.submit(command_pb2.Command(delete_definitions=request), request.request_id, context)
        return catalog_pb2.DeleteDefinitionsResponse()


def _digest(content: catalog_pb2.Catalog) -> bytes:
    return hashlib.sha256(content.SerializeToString(deterministic=True)).digest()


def _fill_status(response: cluster_pb2.GetStatusResponse, state: State) -> None:
    response.pools = len(catalog.POOLS.of(state))


def _check_constraints(node: Node, constraints: WorkerConstraints, state: State) -> None:
    listed = catalog.INSTANCES.of(state).get(node.id)
    if listed and listed.gateway_address and listed.incarnation == node.incarnation and not allows_gateway(constraints):
        raise Forbidden(f"worker {node.id} still lists a gateway from its earlier constraints; restart it")


def _create_usage(master: Master) -> SharedUsage:
    return SharedUsage()


PART = ServerPart(
    services=[Service("coordinator.v1.CatalogService", CatalogService, add_CatalogServiceServicer_to_server)],
    cache_digests={
        digests.CATALOG: lambda master, state, node_id: master.shared(CatalogService).instance_digest(state, node_id)
    },
    heartbeat_observers=[lambda master: master.shared(_create_usage).on_heartbeat],
    grant_fillers=[lambda master: master.shared(_create_usage).complete],
    check_constraints=_check_constraints,
    problems=lambda state, now_ms: map(Problem, catalog.job_problems(state)),
    fill_status=_fill_status,
)
