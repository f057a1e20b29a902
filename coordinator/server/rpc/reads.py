"""The read-only RPCs of ClusterService.

Followers forward calls that need the leader's soft state, such as `GetStatus`, `ListNodes` and `PlanRebalance`, unless
the caller requests a stale read. All other calls read the local state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace

from coordinator.api.v1 import cluster_pb2, session_pb2
from coordinator.common.config.loader import shared_digest
from coordinator.common.config.settings import MasterSettings
from coordinator.common.model import Node, Shard, key_hash
from coordinator.common.model.codec import (
    move_to_proto,
    node_to_proto,
    settings_to_proto,
    shard_to_proto,
)
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.model.problem import WorkerProblem
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.authorization import READERS
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.interceptor import caller_of
from coordinator.core.control.shards.stats import CorruptCopy
from coordinator.core.machine.machine import supported_version
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State
from coordinator.core.placement import Planner, ShardMap
from coordinator.core.placement.plan import Plan
from coordinator.core.raft.protocol.clocks import ClockStatus
from coordinator.core.serving import Call, server_parts
from coordinator.features.policy.machine import stored_policy
from coordinator.features.policy.model import Policy
from coordinator.server.rpc.base import ClusterParts, not_found, planned_move_to_proto, progress_to_proto
from coordinator.server.rpc.shard_listing import master_addresses, worker_addresses
from coordinator.server.telemetry.status import StatusInputs, fill_status

KEYS_MAX = 10_000
CLOCK_MS_MAX = 1 << 60
"""Clamps arbitrary clock offsets to fit a sint64."""
STALE = cluster_pb2.CONSISTENCY_STALE


class ClusterReads:
    """Handlers for the read-only RPCs."""

    def __init__(self, parts: ClusterParts) -> None:
        self._parts = parts
        self._master = parts.master
        self._settings_digest = shared_digest(parts.master.config)
        self._digested_scaling = parts.master.config.scaling
        self._mapped_next_id = 0
        self._shard_map = ShardMap(())

    # The cluster and its masters

    async def GetStatus(self, request: cluster_pb2.GetStatusRequest, context: Call) -> cluster_pb2.GetStatusResponse:
        async def handle_locally() -> cluster_pb2.GetStatusResponse:
            return await self._status(await self._master.read(request.consistency, context))

        if request.consistency == STALE:
            response = await handle_locally()
        else:
            response = await self._parts.forwarder.answer(context, handle_locally, "GetStatus", request)
        # A master that has forwarded the call gets the errors, and makes this check of its own caller.
        caller = caller_of(context)
        if caller is not None and caller.role not in (Role.OPERATOR, Role.MASTER):
            response.app_errors.update(dict.fromkeys(response.app_errors, ""))
        if not _may_see_user_ids(context):
            for problem in response.problems_naming_users:
                response.problems.remove(problem)
            response.ClearField("problems_naming_users")
        return response

    async def _status(self, state: State) -> cluster_pb2.GetStatusResponse:
        raft = self._master.raft
        control = self._parts.driver.control
        discovery = self._master.config.discovery
        view = self._parts.discovery.healthy(discovery.consul.worker_service)
        refusals: tuple[str | WorkerProblem, ...] = ()
        connected: frozenset[str] | None = None
        shard_health: list[cluster_pb2.ShardHealth] = []
        corrupt_copies: tuple[CorruptCopy, ...] = ()
        metrics: dict[str, session_pb2.NodeMetrics] = {}
        if control is not None:
            shard_health, corrupt_copies = control.copies.notable_health(), control.corrupt_copies()
            refusals = control.problems()
            connected = frozenset(node_id for node_id, live in control.sessions().items() if live.connected)
            reported = ((node_id, control.metrics(node_id)) for node_id in state.nodes)
            metrics = {node_id: sample for node_id, sample in reported if sample is not None}
        response = cluster_pb2.GetStatusResponse(
            cluster_name=self._master.config.name,
            leader_id=self._master.leader_id,
            term=raft.term,
            settings=settings_to_proto(state.settings),
        )
        masters = await self._masters()
        for part in server_parts():
            part.fill_masters(masters, self._master)
        inputs = StatusInputs(
            masters=masters,
            now_ms=self._master.clock.wall_ms(),
            replicas_in_file=self._master.config.placement.replicas or None,
            uses_discovery=discovery.backend == "consul",
            healthy=view.ids if view.known else None,
            discovery_refusal=view.refusal,
            clusters_with_same_name=self._parts.discovery.clusters_with_same_name(),
            connected=connected,
            refusals=refusals,
            foreign_worker_problems=control.foreign_worker_problems() if control is not None else (),
            plan=(control.plan() if control is not None else None) or Plan(),
            shard_health=shard_health,
            corrupt_copies=corrupt_copies,
            metrics=metrics,
            worker_versions=control.supported_versions() if control is not None else {},
            diagnosed=[problem for part in server_parts() for problem in part.diagnose(self._master, state)],
        )
        await self._master.budget.wait()
        fill_status(response, state, inputs)
        if control is not None:
            response.problems_naming_users.extend(control.problems_naming_users())
            response.problems.extend(response.problems_naming_users)
        response.notes.extend(note for part in server_parts() for note in part.notes(self._master, state))
        return response

    async def ListMasters(
        self, request: cluster_pb2.ListMastersRequest, context: Call
    ) -> cluster_pb2.ListMastersResponse:
        return cluster_pb2.ListMastersResponse(masters=await self._masters())

    async def GetMaster(self, request: cluster_pb2.GetMasterRequest, context: Call) -> cluster_pb2.GetMasterResponse:
        return cluster_pb2.GetMasterResponse(master=self._local_status())

    async def _masters(self) -> list[cluster_pb2.Master]:
        """Fetch the status of all masters concurrently. Unreachable masters are included with their error."""
        return list(await asyncio.gather(*(self._master_status(master) for master in self._master.config.masters)))

    async def _master_status(self, settings: MasterSettings) -> cluster_pb2.Master:
        if (master_id := settings.id) == self._master.self_id:
            return self._local_status()
        try:
            status = await self._parts.channels.get_master(master_id)
            own_id = self._master.raft.cluster_id
            if status.cluster_id and own_id and status.cluster_id != own_id:
                status.problem = f"its disk belongs to cluster id {status.cluster_id}, not to {own_id}"
            return status
        except CoordinatorError as error:
            return cluster_pb2.Master(
                id=master_id,
                grpc_address=settings.grpc_address,
                http_address=settings.http_address,
                peer_address=settings.peer_address,
                role="unreachable",
                is_standby=any(each.id == master_id and not each.is_voter for each in self._master.raft.members),
                problem=str(error),
            )

    def _digest_settings(self) -> str:
        """Hash the shared settings that this master's file still governs. Files may differ in an applied table."""
        config = self._master.config
        scaling = Policy.of_config(config).without(stored_policy(self._master.raft.state).policy).scaling
        if scaling != self._digested_scaling:
            self._digested_scaling = scaling
            self._settings_digest = shared_digest(replace(config, scaling=scaling))
        return self._settings_digest

    def _local_status(self) -> cluster_pb2.Master:
        settings = self._master.me
        status, stats = self._master.raft.status(), self._master.raft.stats()
        clock = stats.clocks.status if stats is not None else ClockStatus()
        return cluster_pb2.Master(
            id=settings.id,
            grpc_address=settings.grpc_address,
            http_address=settings.http_address,
            peer_address=settings.peer_address,
            role=self._master.role,
            is_standby=self._master.is_standby,
            leader_id=self._master.leader_id,
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            log_entries=status.log_entries,
            log_bytes=status.log_bytes,
            connected_peers=sorted(status.connected_peers),
            version=build_version(),
            cluster_version_max=supported_version(),
            started_unix_ms=self._master.started_ms,
            cluster_id=self._master.raft.cluster_id,
            clock_offset_ms=max(-CLOCK_MS_MAX, min(CLOCK_MS_MAX, round(clock.offset_s * 1_000))),
            clocks_known=clock.known,
            clock_is_skewed=clock.is_skewed,
            refuses_to_lead=clock.refuses_to_lead,
            certificate_expires_unix_ms=self._master.certificate_expires_ms,
            settings_digest=self._digest_settings(),
            rejected_per_s=self._parts.admission.rejected_per_s,
            sync_ms=self._master.raft.recent_sync_ms(),
        )

    # Workers

    async def ListNodes(self, request: cluster_pb2.ListNodesRequest, context: Call) -> cluster_pb2.ListNodesResponse:
        async def handle_locally() -> cluster_pb2.ListNodesResponse:
            state = await self._master.read(request.consistency, context)
            if request.node_id and request.node_id not in state.nodes:
                raise not_found(f"worker {request.node_id!r}", "see `clusterctl nodes list`")
            return cluster_pb2.ListNodesResponse(nodes=await self._node_views(state, request.node_id))

        if request.consistency == STALE:
            return await handle_locally()
        return await self._parts.forwarder.answer(context, handle_locally, "ListNodes", request)

    async def _node_views(self, state: State, only: str) -> list[cluster_pb2.NodeView]:
        nodes = [state.nodes[only]] if only else sorted(state.nodes.values(), key=lambda node: node.id)
        views: list[cluster_pb2.NodeView] = []
        async for some in self._master.budget.slices(nodes):
            views += [self._node_view(node, shards_naming(state, node.id)) for node in some]
        for part in server_parts():
            part.fill_nodes(views, state)
        return views

    def _node_view(self, node: Node, shards: list[Shard]) -> cluster_pb2.NodeView:
        served = [shard.key_share for shard in shards if shard.primary == node.id]
        view = cluster_pb2.NodeView(
            node=node_to_proto(node),
            primaries=len(served),
            replicas=sum(node.id in shard.in_sync for shard in shards),
            joining=sum(node.id in shard.joining for shard in shards),
            key_share=sum(served),
            heartbeat_age_ms=-1,
        )
        control = self._parts.driver.control
        live = control.live(node.id, self._master.clock.monotonic()) if control is not None else None
        if live is not None:
            view.connected = live.connected
            if live.heartbeat_age_s is not None:
                view.heartbeat_age_ms = round(live.heartbeat_age_s * 1_000)
                view.metrics.CopyFrom(live.metrics)
                view.metrics.ClearField("app_error")  # Every role may list the workers.
                view.metrics.ClearField("app_report")
        return view

    # Shards and moves

    async def ListShards(self, request: cluster_pb2.ListShardsRequest, context: Call) -> cluster_pb2.ListShardsResponse:
        async def handle_locally() -> cluster_pb2.ListShardsResponse:
            return await self._shards(await self._master.read(request.consistency, context), request)

        if request.consistency == STALE or not request.with_stats:
            response = await handle_locally()
        else:
            response = await self._parts.forwarder.answer(context, handle_locally, "ListShards", request)
        if response.stats and not _may_see_user_ids(context):
            for stats in response.stats:
                stats.busiest_users.clear()
                stats.fullest_user = ""
                stats.dominant_user = ""
        return response

    async def _shards(self, state: State, request: cluster_pb2.ListShardsRequest) -> cluster_pb2.ListShardsResponse:
        shards = shards_naming(state, request.node_id) if request.node_id else state.shards.values()
        if request.shard_ids:
            missing = [shard_id for shard_id in request.shard_ids if shard_id not in state.shards]
            if missing:
                raise not_found(
                    f"shard {missing[0]}", "splits and merges change shard ids; see `clusterctl shards list`"
                )
            shards = [state.shards[shard_id] for shard_id in dict.fromkeys(request.shard_ids)]
        if request.node_id:
            shards = [shard for shard in shards if request.node_id in shard.replicas]
        if request.shard_ids or request.node_id:
            response = cluster_pb2.ListShardsResponse()
            async for some in self._master.budget.slices(sorted(shards, key=lambda shard: shard.lo)):
                response.shards.extend(map(shard_to_proto, some))
        else:
            response = await self._parts.shard_listing.response(state.shards)
        response.generation = state.index
        if request.with_addresses:
            response.addresses.update(worker_addresses(state))
            response.masters.extend(master_addresses(state))
        control = self._parts.driver.control
        if request.with_stats and control is not None:
            async for some in self._master.budget.slices(sorted(shards, key=lambda shard: shard.lo)):
                response.stats.extend(stats for shard in some if (stats := control.shard_stats(shard)) is not None)
                response.health.extend(control.copies.health(some))
        return response

    async def LocateKeys(self, request: cluster_pb2.LocateKeysRequest, context: Call) -> cluster_pb2.LocateKeysResponse:
        if len(request.keys) > KEYS_MAX:
            raise InvalidRequest(f"{len(request.keys)} keys in one request; ask for at most {KEYS_MAX}")
        state = await self._master.read(request.consistency, context)
        shards = [state.shards[shard.id] for shard in self._map_of(state).locate_many(request.keys)]
        response = cluster_pb2.LocateKeysResponse(generation=state.index)
        for key, shard in zip(request.keys, shards, strict=True):
            response.locations.add(
                key=key,
                key_hash=key_hash(key),
                shard_id=shard.id,
                primary=shard.primary,
                primary_address=state.nodes[shard.primary].grpc_address if shard.primary else "",
                in_sync=shard.in_sync,
                epoch=shard.epoch,
            )
        return response

    def _map_of(self, state: State) -> ShardMap:
        """Return a map with the state's shard ids and key ranges. The other fields of its shards may be stale."""
        # A shard's range never changes, and new shards always take new ids.
        if self._mapped_next_id != state.next_shard_id:
            self._shard_map = ShardMap(state.shards.values())
            self._mapped_next_id = state.next_shard_id
        return self._shard_map

    async def PlanRebalance(
        self, request: cluster_pb2.PlanRebalanceRequest, context: Call
    ) -> cluster_pb2.PlanRebalanceResponse:
        async def handle_locally() -> cluster_pb2.PlanRebalanceResponse:
            return await self._plan(await self._master.read(request.consistency, context))

        if request.consistency == STALE:
            return await handle_locally()
        return await self._parts.forwarder.answer(context, handle_locally, "PlanRebalance", request)

    async def _plan(self, state: State) -> cluster_pb2.PlanRebalanceResponse:
        plan = await self._parts.driver.planning.dry_run(Planner.plan, state, self._master.clock.wall_ms())
        response = cluster_pb2.PlanRebalanceResponse(
            refusals=[each.text for each in plan.blocked],
            deferred=plan.deferred,
            running_moves=len(state.moves),
            peak_to_average_before=plan.peak_to_average_before,
            peak_to_average_after=plan.peak_to_average_after,
            key_share_moved=plan.key_share_moved,
            paused=state.settings.rebalance_paused,
        )
        async for moves in self._master.budget.slices(plan.moves):
            response.moves.extend(map(planned_move_to_proto, moves))
        rates = await self._rates_by_primary(state)
        response.traffic_peak_to_average = plan.peak_to_average_of(rates)
        for load in plan.loads:
            response.loads.add(
                node_id=load.node_id,
                fair_share=load.fair_share,
                replicas_before=load.replicas_before,
                replicas_after=load.replicas_after,
                primaries_before=load.primaries_before,
                primaries_after=load.primaries_after,
                operations_per_s=rates.get(load.node_id, 0.0),
            )
        return response

    async def _rates_by_primary(self, state: State) -> dict[str, float]:
        """Return each worker's operations per second. Only the leader knows them."""
        rates: defaultdict[str, float] = defaultdict(float)
        control = self._parts.driver.control
        if control is not None:
            async for shards in self._master.budget.slices(list(state.shards.values())):
                for shard in shards:
                    rates[shard.primary] += control.shard_rate(shard)
        return rates

    async def ListMoves(self, request: cluster_pb2.ListMovesRequest, context: Call) -> cluster_pb2.ListMovesResponse:
        async def handle_locally() -> cluster_pb2.ListMovesResponse:
            return self._moves(await self._master.read(request.consistency, context), request)

        if request.consistency == STALE or not request.with_progress:
            return await handle_locally()
        return await self._parts.forwarder.answer(context, handle_locally, "ListMoves", request)

    def _moves(self, state: State, request: cluster_pb2.ListMovesRequest) -> cluster_pb2.ListMovesResponse:
        if request.move_id:
            move = state.moves.get(request.move_id) or state.ended_moves.get(request.move_id)
            if move is None:
                raise not_found(f"move {request.move_id}", "only recently ended moves are retained")
            moves = [move]
        else:
            moves = [*state.moves.values(), *(state.ended_moves.values() if request.include_ended else ())]
            moves.sort(key=lambda move: move.id)
        response = cluster_pb2.ListMovesResponse(moves=[move_to_proto(move) for move in moves])
        control = self._parts.driver.control
        if request.with_progress and control is not None:
            found = (control.progress(move) for move in moves)
            response.progress.extend(progress_to_proto(progress) for progress in found if progress is not None)
        return response


def _may_see_user_ids(context: Call) -> bool:
    """Return False for a stateless instance, which may know only the users whose tasks it runs."""
    caller = caller_of(context)
    return caller is None or caller.role in READERS
