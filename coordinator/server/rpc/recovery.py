"""The ClusterService calls that recover a shard and discard set-aside copies. Only the leader knows the copies."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable

from coordinator.api.v1 import cluster_pb2, command_pb2, types_pb2
from coordinator.common.model import Shard
from coordinator.common.model.errors import InvalidRequest, NoLeader, TimedOut
from coordinator.core.control.shards.copies import CopyControl
from coordinator.core.machine.moves import precondition
from coordinator.core.serving import Call
from coordinator.server.rpc.base import ClusterParts, not_found
from coordinator.server.rpc.context import time_left_s

POLL_S = 0.05


class ClusterRecovery:
    """Operator decisions about lost shards and their surviving copies."""

    def __init__(self, parts: ClusterParts) -> None:
        self._parts = parts
        self._master = parts.master

    async def RecoverShard(
        self, request: cluster_pb2.RecoverShardRequest, context: Call
    ) -> cluster_pb2.RecoverShardResponse:
        if bool(request.node_id) == request.empty:
            raise InvalidRequest("set exactly one of node_id and empty")
        if request.backup_id and not request.empty:
            raise InvalidRequest("backup_id requires empty")
        request.request_id = request.request_id or uuid.uuid4().hex
        return await self._parts.forwarder.answer(
            context, lambda: self._recover(request, context), "RecoverShard", request
        )

    async def _recover(
        self, request: cluster_pb2.RecoverShardRequest, context: Call
    ) -> cluster_pb2.RecoverShardResponse:
        shard = await self._read_shard(request.shard_id, context)
        if request.request_id in self._master.raft.state.results:
            # A retry: planning again would refuse the shard that the first attempt has recovered.
            plan = command_pb2.RecoverShard(shard_id=shard.id, node_id=shard.primary)
        else:
            plan = self._copies().plan_recovery(self._master.clock.monotonic(), shard, request.node_id)
            plan.backup_id = request.backup_id
            if not (request.dry_run or plan.is_lossless or request.accept_data_loss):
                raise precondition(
                    f"recovering shard {shard.id} this way may lose acknowledged writes; review it with --dry-run, "
                    "then pass --accept-data-loss"
                )
        if not request.dry_run:
            await self._master.submit(command_pb2.Command(recover_shard=plan), request.request_id, context)

            def is_done() -> bool:
                current = self._master.raft.state.shards.get(shard.id)
                return current is None or current.recovery is None

            await _wait_for(is_done, context, f"{plan.node_id} to recover shard {shard.id}")
        return cluster_pb2.RecoverShardResponse(node_id=plan.node_id, copies=plan.copies, is_lossless=plan.is_lossless)

    async def DiscardCopies(
        self, request: cluster_pb2.DiscardCopiesRequest, context: Call
    ) -> cluster_pb2.DiscardCopiesResponse:
        return await self._parts.forwarder.answer(
            context, lambda: self._discard(request, context), "DiscardCopies", request
        )

    async def _discard(
        self, request: cluster_pb2.DiscardCopiesRequest, context: Call
    ) -> cluster_pb2.DiscardCopiesResponse:
        shard, control = await self._read_shard(request.shard_id, context), self._copies()

        def set_aside() -> list[types_pb2.ShardCopy]:
            [health] = control.health([shard])
            return [copy for copy in health.copies if copy.is_set_aside and copy.node_id == request.node_id]

        copies = set_aside()
        if not copies:
            raise not_found(
                f"set-aside copy of shard {shard.id} on {request.node_id!r}", f"see `clusterctl shards show {shard.id}`"
            )
        if not request.accept_data_loss:
            raise precondition(
                f"the copy of shard {shard.id} on {request.node_id} may hold writes that exist nowhere else; "
                "pass --accept-data-loss to delete it"
            )
        if others := control.discard(shard.id, copies):
            return cluster_pb2.DiscardCopiesResponse(copies=copies, kept_for_shard_ids=others)
        await _wait_for(lambda: not set_aside(), context, f"{request.node_id} to delete its copy of shard {shard.id}")
        return cluster_pb2.DiscardCopiesResponse(copies=copies)

    async def _read_shard(self, shard_id: int, context: Call) -> Shard:
        state = await self._master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        if shard_id not in state.shards:
            raise not_found(f"shard {shard_id}", "see `clusterctl shards list`")
        return state.shards[shard_id]

    def _copies(self) -> CopyControl:
        control = self._parts.driver.control
        if control is None:
            raise NoLeader("the leader is changing; try again")
        return control.copies


async def _wait_for(condition: Callable[[], bool], context: Call, what: str) -> None:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + time_left_s(context)
    while not condition():
        if loop.time() >= deadline_s:
            raise TimedOut(f"timed out waiting for {what}; `clusterctl shards show` has the outcome")
        await asyncio.sleep(POLL_S)
