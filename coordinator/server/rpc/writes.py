"""The mutating RPCs of ClusterService.

Each change is one command that carries the request id, so a retry on any master applies once. Checks in this module
either keep refusals out of the log or need information that the state machine lacks, such as drain safety. The state
machine validates each command again when it applies it.
"""

from __future__ import annotations

import asyncio
import uuid

from coordinator.api.v1 import cluster_pb2, command_pb2
from coordinator.common.model import MovePhase, Node, Shard
from coordinator.common.model.codec import settings_to_proto
from coordinator.common.model.errors import NoLeader, RefusalReason, Refused, TimedOut
from coordinator.core.machine.moves import precondition
from coordinator.core.machine.state import State
from coordinator.core.placement import Planner
from coordinator.core.placement.exchange import (
    Exchange,
    choose_return,
    exchange_command,
    keeps_spread,
    move_primary,
    start_together,
)
from coordinator.core.placement.maintenance import describe
from coordinator.core.placement.projection import is_draining
from coordinator.core.serving import Call, server_parts
from coordinator.server.rpc.base import ClusterParts, not_found, planned_move_to_proto
from coordinator.server.rpc.context import time_left_s
from coordinator.server.rpc.request_ids import refuse_reused_id

LINEARIZABLE = cluster_pb2.CONSISTENCY_LINEARIZABLE
MOVE_POLL_S = 0.02
"""Polling interval while waiting for a split or merge. Each poll is one map lookup."""


class ClusterWrites:
    """Handlers for the mutating RPCs."""

    def __init__(self, parts: ClusterParts) -> None:
        self._parts = parts
        self._master = parts.master
        self._changing_settings = asyncio.Lock()

    # Workers

    async def DrainNode(self, request: cluster_pb2.DrainNodeRequest, context: Call) -> cluster_pb2.DrainNodeResponse:
        async def handle_locally() -> cluster_pb2.DrainNodeResponse:
            return await self._drain(request, context)

        _ensure_request_id(request)
        return await self._parts.forwarder.answer(context, handle_locally, "DrainNode", request)

    async def _drain(self, request: cluster_pb2.DrainNodeRequest, context: Call) -> cluster_pb2.DrainNodeResponse:
        state = await self._master.read(LINEARIZABLE, context)
        node = state.nodes.get(request.node_id)
        if node is None:
            raise not_found(f"worker {request.node_id!r}", "see `clusterctl nodes list`")
        planning = self._parts.driver.planning
        check = await planning.dry_run(Planner.drain_check, state, node.id, self._master.clock.wall_ms())
        problems = list(check.problems)
        for part in server_parts():
            problems += part.drain_problems(state, node.id)
        if not request.dry_run:
            # Do not refuse a retry of a drain that is already in progress.
            if problems and not node.drain_requested:
                raise Refused(
                    RefusalReason.PRECONDITION,
                    f"worker {request.node_id} cannot be drained safely: {'; '.join(problems)}",
                )
            command = command_pb2.Command(drain_node=command_pb2.DrainNode(node_id=request.node_id))
            await self._master.submit(command, request.request_id, context)
        return cluster_pb2.DrainNodeResponse(
            safe=not problems, problems=problems, moves=[planned_move_to_proto(move) for move in check.moves]
        )

    async def UndrainNode(
        self, request: cluster_pb2.UndrainNodeRequest, context: Call
    ) -> cluster_pb2.UndrainNodeResponse:
        command = command_pb2.Command(undrain_node=command_pb2.UndrainNode(node_id=request.node_id))
        await self._master.submit(command, request.request_id, context)
        return cluster_pb2.UndrainNodeResponse()

    async def RemoveNode(self, request: cluster_pb2.RemoveNodeRequest, context: Call) -> cluster_pb2.RemoveNodeResponse:
        command = command_pb2.Command(remove_node=command_pb2.RemoveNode(node_id=request.node_id))
        await self._master.submit(command, request.request_id, context)
        return cluster_pb2.RemoveNodeResponse()

    async def SetNodeWeight(
        self, request: cluster_pb2.SetNodeWeightRequest, context: Call
    ) -> cluster_pb2.SetNodeWeightResponse:
        change = command_pb2.SetNodeWeight(node_id=request.node_id, weight=request.weight)
        await self._master.submit(command_pb2.Command(set_node_weight=change), request.request_id, context)
        return cluster_pb2.SetNodeWeightResponse()

    # Shards and moves

    async def MoveShard(self, request: cluster_pb2.MoveShardRequest, context: Call) -> cluster_pb2.MoveShardResponse:
        async def handle_locally() -> cluster_pb2.MoveShardResponse:
            return await self._move(request, context)

        _ensure_request_id(request)
        return await self._parts.forwarder.answer(context, handle_locally, "MoveShard", request)

    async def _move(self, request: cluster_pb2.MoveShardRequest, context: Call) -> cluster_pb2.MoveShardResponse:
        state = await self._master.read(LINEARIZABLE, context)
        refuse_reused_id(state)
        earlier = state.results.get(request.request_id)
        if earlier is not None and earlier.result.HasField("applied"):
            return cluster_pb2.MoveShardResponse(move_ids=earlier.result.applied.created_ids)
        shard = state.shards.get(request.shard_id)
        if shard is None:
            raise not_found(f"shard {request.shard_id}", "see `clusterctl shards list`")
        target = state.nodes.get(request.node_id)
        if target is None:
            raise not_found(f"worker {request.node_id!r}", "see `clusterctl nodes list`")
        if shard.id in state.move_of_shard:
            raise precondition(f"shard {shard.id} is already moving; see `clusterctl moves list`")
        if shard.primary == target.id:
            return cluster_pb2.MoveShardResponse()
        command = await self._plan_move(state, shard, target)
        applied = await self._master.submit(command, request.request_id, context)
        return cluster_pb2.MoveShardResponse(move_ids=applied.created_ids)

    async def _plan_move(self, state: State, shard: Shard, target: Node) -> command_pb2.Command:
        """Return the command for an operator's move. Raises Refused if the move could not last."""
        control = self._parts.driver.control
        if control is None:
            raise NoLeader("the leader is changing; try again")
        source = state.nodes.get(shard.primary)
        if source is None or not source.is_serving:
            raise precondition(f"shard {shard.id} has no serving primary; see `clusterctl shards show {shard.id}`")
        if is_draining(target) or not target.may_receive:
            raise precondition(f"worker {target.id} is {describe(target)}; choose an active shard worker")
        if not keeps_spread(state, shard, target.id):
            raise precondition(
                f"shard {shard.id} has another copy in the zone or on the machine of {target.id}; choose another worker"
            )
        reason = "requested by an operator"
        now_ms = self._master.clock.wall_ms()
        if source.may_receive and not is_draining(source):
            other = choose_return(state, shard, target.id, rate_of=control.shard_rate, now_ms=now_ms)
            if other is not None:
                return exchange_command([Exchange(shard, other)], reason)
        move = move_primary(shard, target.id, reason)
        if state.settings.rebalance_paused:
            return start_together(move)
        others = await self._parts.driver.planning.dry_run(Planner.plan_compensation, state, move, now_ms)
        if others is None:
            raise precondition(
                f"balancing would move shard {shard.id} back, because {target.id} has no shard to give in return; "
                "choose another worker, or first run `clusterctl rebalance pause`"
            )
        return start_together(move, *others)

    async def SplitShard(self, request: cluster_pb2.SplitShardRequest, context: Call) -> cluster_pb2.SplitShardResponse:
        async def handle_locally() -> cluster_pb2.SplitShardResponse:
            return await self._split(request, context)

        _ensure_request_id(request)
        return await self._parts.forwarder.answer(context, handle_locally, "SplitShard", request)

    async def _split(self, request: cluster_pb2.SplitShardRequest, context: Call) -> cluster_pb2.SplitShardResponse:
        state = await self._master.read(LINEARIZABLE, context)
        shard = state.shards.get(request.shard_id)
        control = self._parts.driver.control
        stats = control.shard_stats(shard) if control is not None and shard is not None and not request.at else None
        is_inside = stats is not None and shard is not None and shard.lo < stats.median_hash < shard.hi
        # A missing shard may mean a retry of a completed split, whose result the state machine has cached.
        split = command_pb2.SplitShard(
            shard_id=request.shard_id,
            at=stats.median_hash if stats is not None and is_inside else request.at,
            expected_epoch=shard.epoch if shard is not None else 0,
            reason="requested by an operator",
        )
        applied = await self._master.submit(command_pb2.Command(split_shard=split), request.request_id, context)
        lower_shard_id, upper_shard_id = await self._wait_for_new_shards(applied, context)
        return cluster_pb2.SplitShardResponse(lower_shard_id=lower_shard_id, upper_shard_id=upper_shard_id)

    async def FinishRestore(
        self, request: cluster_pb2.FinishRestoreRequest, context: Call
    ) -> cluster_pb2.FinishRestoreResponse:
        finish = command_pb2.FinishRestore(
            shard_id=request.shard_id, backup_id=request.backup_id, start_epoch=request.start_epoch
        )
        await self._master.submit(command_pb2.Command(finish_restore=finish), "", context)
        return cluster_pb2.FinishRestoreResponse()

    async def MergeShards(
        self, request: cluster_pb2.MergeShardsRequest, context: Call
    ) -> cluster_pb2.MergeShardsResponse:
        merge = command_pb2.MergeShards(
            lower_shard_id=request.lower_shard_id,
            upper_shard_id=request.upper_shard_id,
            reason="requested by an operator",
        )
        applied = await self._master.submit(command_pb2.Command(merge_shards=merge), request.request_id, context)
        (shard_id,) = await self._wait_for_new_shards(applied, context)
        return cluster_pb2.MergeShardsResponse(shard_id=shard_id)

    async def _wait_for_new_shards(self, applied: command_pb2.Applied, context: Call) -> tuple[int, ...]:
        """Wait for a split or merge and return the new shard ids. Raises Refused if it is rolled back."""
        if not applied.move_id:
            return tuple(applied.created_ids)
        deadline_s = asyncio.get_running_loop().time() + time_left_s(context)
        while (move := self._master.raft.state.ended_moves.get(applied.move_id)) is None:
            if asyncio.get_running_loop().time() >= deadline_s:
                raise TimedOut(
                    f"move {applied.move_id} is still in progress; see `clusterctl moves show {applied.move_id}`"
                )
            await asyncio.sleep(MOVE_POLL_S)
        if move.phase is not MovePhase.DONE:
            raise Refused(RefusalReason.PRECONDITION, f"the split or merge was rolled back: {move.outcome}")
        # Wait for the new stores so that the caller can use the shards immediately. A timeout here is not an error.
        while (  # noqa: ASYNC110 - no event for one shard
            self._are_initializing(move.created_shard_ids) and asyncio.get_running_loop().time() < deadline_s
        ):
            await asyncio.sleep(MOVE_POLL_S)
        return move.created_shard_ids

    def _are_initializing(self, shard_ids: tuple[int, ...]) -> bool:
        """Return whether any replica is still building its store for one of the shards."""
        shards = [self._master.raft.state.shards.get(shard_id) for shard_id in shard_ids]
        return any(shard is not None and shard.parents for shard in shards)

    async def ReleaseShard(
        self, request: cluster_pb2.ReleaseShardRequest, context: Call
    ) -> cluster_pb2.ReleaseShardResponse:
        command = command_pb2.Command(release_shard=command_pb2.ReleaseShard(shard_id=request.shard_id))
        await self._master.submit(command, request.request_id, context)
        return cluster_pb2.ReleaseShardResponse()

    async def AbortMove(self, request: cluster_pb2.AbortMoveRequest, context: Call) -> cluster_pb2.AbortMoveResponse:
        reason = request.reason or "aborted by an operator"
        abort = command_pb2.AbortMove(move_id=request.move_id, reason=reason)
        await self._master.submit(command_pb2.Command(abort_move=abort), request.request_id, context)
        return cluster_pb2.AbortMoveResponse()

    # Settings

    async def ChangeSettings(
        self, request: cluster_pb2.ChangeSettingsRequest, context: Call
    ) -> cluster_pb2.ChangeSettingsResponse:
        async def handle_locally() -> cluster_pb2.ChangeSettingsResponse:
            # The command replaces all settings. Serialize the read-modify-write on the leader, so that concurrent
            # changes to different settings are not lost.
            async with self._changing_settings:
                return await self._change_settings(request, context)

        _ensure_request_id(request)
        return await self._parts.forwarder.answer(context, handle_locally, "ChangeSettings", request)

    async def _change_settings(
        self, request: cluster_pb2.ChangeSettingsRequest, context: Call
    ) -> cluster_pb2.ChangeSettingsResponse:
        state = await self._master.read(LINEARIZABLE, context)
        settings = settings_to_proto(state.settings)
        if request.HasField("rebalance_paused"):
            settings.rebalance_paused = request.rebalance_paused
        if request.HasField("cron_paused"):
            settings.cron_paused = request.cron_paused
        if request.ends_hold and settings.is_on_hold:
            problems = [each for part in server_parts() for each in part.resume_problems(self._master, state)]
            if problems:
                raise Refused(RefusalReason.PRECONDITION, f"the cluster stays on hold: {problems[0]}")
            settings.is_on_hold = False
        if request.HasField("replicas"):
            setattr(settings, "replicas_max" if settings.replicas_max else "replicas", request.replicas)
            needed = self._master.config.state.min_in_sync
            if request.replicas < needed:
                raise Refused(
                    RefusalReason.PRECONDITION,
                    f"with {request.replicas} replicas every write would be refused, since [state] min_in_sync is "
                    f"{needed}; lower that first, in cluster.toml of all masters and workers, and restart them",
                )
        if request.HasField("copy_bytes_per_s"):
            settings.copy_bytes_per_s = request.copy_bytes_per_s
        if request.HasField("launches_kept"):
            settings.launches_kept = request.launches_kept
        if request.HasField("launches_kept_s"):
            settings.launches_kept_s = request.launches_kept_s
        change = command_pb2.ChangeSettings(settings=settings)
        await self._master.submit(command_pb2.Command(change_settings=change), request.request_id, context)
        return cluster_pb2.ChangeSettingsResponse(settings=settings_to_proto(self._master.raft.state.settings))


def _ensure_request_id(
    request: cluster_pb2.DrainNodeRequest
    | cluster_pb2.ChangeSettingsRequest
    | cluster_pb2.SplitShardRequest
    | cluster_pb2.MoveShardRequest,
) -> None:
    """Generate a request id if there is none, because the request may be forwarded more than once."""
    request.request_id = request.request_id or uuid.uuid4().hex
