"""Client namespaces for cluster administration: masters, nodes, shards, moves and the cluster as a whole."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import cluster_pb2
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import Expired, RefusalReason, Refused
from coordinator.common.rpc.blocking import blocking, blocking_iterator
from coordinator.common.rpc.connection import BlockingNamespace, Connection, Namespace
from coordinator.common.rpc.following import follow_stream, watch_shard_map
from coordinator.common.rpc.masters import LINEARIZABLE, consistency, new_request_id
from coordinator.common.rpc.outcomes import single_attempt

RECOVER_RETRIES = 3
"""Retries of a shard recovery that is refused as stale.

That happens when a repair attempt changes the shard's epoch while the leader plans the recovery.
"""


def _resume_after(request: cluster_pb2.StreamEventsRequest, response: cluster_pb2.StreamEventsResponse) -> None:
    """Change the request so that it continues after the response."""
    request.cluster_id = response.cluster_id or request.cluster_id
    # A master of the previous release sends only the events.
    after_events = response.events[-1].sequence + 1 if response.events else 0
    next_sequence = response.next_sequence or after_events
    if next_sequence:
        request.from_sequence = next_sequence
        request.continues = True


class AsyncMastersClient(Namespace):
    """`cluster.masters`: the members of the Raft group."""

    async def list(self) -> records.ListMastersResponse:
        """List the masters with their Raft stats. Masters that do not respond are marked unreachable."""
        response = await self._masters.call(lambda link: link.cluster.ListMasters, cluster_pb2.ListMastersRequest())
        return from_proto(records.ListMastersResponse, response)

    async def get(self, address: str) -> records.Master:
        """Fetch the stats of the master at `address` directly, without retries.

        Args:
            address: Its gRPC address, as host:port.

        Raises:
            Unreachable: The master cannot be reached.
        """
        link = await self._masters.connect(address, self._masters.timeout_s)
        request = cluster_pb2.GetMasterRequest()
        with single_attempt(address, request):
            response = await link.cluster.GetMaster(request, timeout=self._masters.timeout_s)
        return from_proto(records.Master, response.master)

    async def transfer(self, target_id: str = "", *, leader_id: str = "") -> records.TransferLeadershipResponse:
        """Transfer leadership and return the new leader.

        Args:
            target_id: The successor. Defaults to the most up-to-date master.
            leader_id: The master that should step down. Defaults to the current leader. The call does nothing if
                another master already leads, which makes retries safe.
        """
        if not leader_id:
            query = cluster_pb2.GetStatusRequest(consistency=LINEARIZABLE)
            leader_id = (await self._masters.call(lambda link: link.cluster.GetStatus, query)).leader_id
        request = cluster_pb2.TransferLeadershipRequest(target_id=target_id, leader_id=leader_id)
        response = await self._masters.call(lambda link: link.cluster.TransferLeadership, request)
        return from_proto(records.TransferLeadershipResponse, response)

    async def replace(self, master_id: str) -> records.ReplaceMasterResponse:
        """Admit a master with a new, empty disk.

        Waits up to the client's timeout for the master to catch up. Safe to retry.

        Args:
            master_id: The master's id.
        """
        request = cluster_pb2.ReplaceMasterRequest(master_id=master_id)
        response = await self._masters.call(lambda link: link.cluster.ReplaceMaster, request)
        return from_proto(records.ReplaceMasterResponse, response)

    async def add(self, master_id: str, grpc_address: str, peer_address: str, http_address: str) -> None:
        """Add a master. It votes once it has started and caught up, and there are three. Safe to retry.

        Args:
            master_id: Its id.
            grpc_address: Its address for clients and workers, as host:port.
            peer_address: Its Raft address.
            http_address: Its address for health checks and metrics.
        """
        from coordinator.common.model import Member
        from coordinator.common.model.codec import member_to_proto

        member = member_to_proto(Member(master_id, grpc_address, peer_address, http_address))
        await self._masters.call(lambda link: link.cluster.AddMaster, cluster_pb2.AddMasterRequest(member=member))

    async def remove(self, master_id: str) -> None:
        """Remove a master, if it is a member, and revoke its certificate. If it is running, it exits. Safe to retry.

        Args:
            master_id: Its id.

        Raises:
            Refused: The remaining masters would have no quorum.
        """
        request = cluster_pb2.RemoveMasterRequest(master_id=master_id)
        await self._masters.call(lambda link: link.cluster.RemoveMaster, request)


class MastersClient(BlockingNamespace[AsyncMastersClient]):
    """The blocking form of `AsyncMastersClient`."""

    _ASYNC = AsyncMastersClient

    list = blocking(AsyncMastersClient.list)
    get = blocking(AsyncMastersClient.get)
    add = blocking(AsyncMastersClient.add)
    remove = blocking(AsyncMastersClient.remove)
    transfer = blocking(AsyncMastersClient.transfer)
    replace = blocking(AsyncMastersClient.replace)


class AsyncNodesClient(Namespace):
    """`cluster.nodes`: the workers."""

    async def list(self, *, node_id: str = "", stale: bool = False) -> records.ListNodesResponse:
        """List the workers with their state and load.

        Args:
            node_id: Only this worker.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.

        Raises:
            Refused: The worker does not exist.
        """
        request = cluster_pb2.ListNodesRequest(consistency=consistency(stale), node_id=node_id)
        response = await self._masters.call(lambda link: link.cluster.ListNodes, request)
        return from_proto(records.ListNodesResponse, response)

    async def drain(self, node_id: str, *, dry_run: bool = False, request_id: str = "") -> records.DrainNodeResponse:
        """Start moving a worker's shards and work to the others, without waiting for it.

        Args:
            node_id: The worker's id.
            dry_run: Report what would happen, and change nothing.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The worker does not exist, or draining it is unsafe.
        """
        request = cluster_pb2.DrainNodeRequest(
            node_id=node_id, dry_run=dry_run, request_id=request_id or new_request_id()
        )
        response = await self._masters.call(lambda link: link.cluster.DrainNode, request)
        return from_proto(records.DrainNodeResponse, response)

    async def undrain(self, node_id: str, *, request_id: str = "") -> None:
        """Cancel a drain.

        Args:
            node_id: The worker's id.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The worker does not exist.
        """
        request = cluster_pb2.UndrainNodeRequest(node_id=node_id, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.cluster.UndrainNode, request)

    async def remove(self, node_id: str, *, request_id: str = "") -> None:
        """Remove a worker that is down or has left.

        Args:
            node_id: The worker's id.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The worker does not exist, or is still in use.
        """
        request = cluster_pb2.RemoveNodeRequest(node_id=node_id, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.cluster.RemoveNode, request)

    async def set_weight(self, node_id: str, weight: float, *, request_id: str = "") -> None:
        """Set a worker's relative share of the load.

        Args:
            node_id: The worker's id.
            weight: A positive number.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The worker does not exist.
        """
        request = cluster_pb2.SetNodeWeightRequest(
            node_id=node_id, weight=weight, request_id=request_id or new_request_id()
        )
        await self._masters.call(lambda link: link.cluster.SetNodeWeight, request)


class NodesClient(BlockingNamespace[AsyncNodesClient]):
    """The blocking form of `AsyncNodesClient`."""

    _ASYNC = AsyncNodesClient

    list = blocking(AsyncNodesClient.list)
    drain = blocking(AsyncNodesClient.drain)
    undrain = blocking(AsyncNodesClient.undrain)
    remove = blocking(AsyncNodesClient.remove)
    set_weight = blocking(AsyncNodesClient.set_weight)


class AsyncShardsClient(Namespace):
    """`cluster.shards`: key ranges and their placement."""

    async def list(
        self,
        *,
        shard_ids: Iterable[int] = (),
        node_id: str = "",
        with_stats: bool = False,
        stale: bool = False,
    ) -> records.ListShardsResponse:
        """List shards with their key ranges and replicas.

        Args:
            shard_ids: Only these shards.
            node_id: Only those that this worker holds or is receiving.
            with_stats: Include their sizes and load.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cluster_pb2.ListShardsRequest(
            consistency=consistency(stale), shard_ids=shard_ids, node_id=node_id, with_stats=with_stats
        )
        response = await self._masters.call(lambda link: link.cluster.ListShards, request)
        return from_proto(records.ListShardsResponse, response)

    async def watch(self) -> AsyncGenerator[records.WatchShardsResponse]:
        """Yield the shard map, and again after each change.

        Each map has a higher `generation` than the last, or another `cluster_id` after a restore. A slow reader may
        skip maps. If its master fails or is silent for 5 s, the watch continues on another.

        Until the first map, it fails like any call. Afterwards it outlasts any outage, and logs a warning for one that
        exceeds the client's timeout.
        """
        async with aclosing(watch_shard_map(self._masters)) as maps:
            async for shard_map in maps:
                yield from_proto(records.WatchShardsResponse, shard_map)

    async def locate(self, keys: Iterable[str], *, stale: bool = False) -> records.LocateKeysResponse:
        """Return the shard and replicas of each key, in input order.

        Args:
            keys: Up to 10,000 user ids.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cluster_pb2.LocateKeysRequest(keys=keys, consistency=consistency(stale))
        response = await self._masters.call(lambda link: link.cluster.LocateKeys, request)
        return from_proto(records.LocateKeysResponse, response)

    async def move(self, shard_id: int, node_id: str, *, request_id: str = "") -> records.MoveShardResponse:
        """Start to make a worker the primary of a shard. It gives its quietest shard in return, if one fits.

        Args:
            shard_id: The shard's id.
            node_id: The new primary. The shard is copied to it unless it has a replica.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The shard or the worker does not exist, or the shard cannot move there now.
        """
        request = cluster_pb2.MoveShardRequest(
            shard_id=shard_id, node_id=node_id, request_id=request_id or new_request_id()
        )
        response = await self._masters.call(lambda link: link.cluster.MoveShard, request)
        return from_proto(records.MoveShardResponse, response)

    async def split(self, shard_id: int, *, at: int = 0, request_id: str = "") -> records.SplitShardResponse:
        """Start splitting a shard in two.

        Args:
            shard_id: The shard's id.
            at: The key hash to split at. By default, the median user, or the midpoint of an empty shard.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The shard does not exist, or cannot be split now.
        """
        request = cluster_pb2.SplitShardRequest(shard_id=shard_id, at=at, request_id=request_id or new_request_id())
        response = await self._masters.call(lambda link: link.cluster.SplitShard, request)
        return from_proto(records.SplitShardResponse, response)

    async def finish_restore(self, shard: records.Shard) -> None:
        """Open a shard to clients after a backup has been loaded into it.

        Args:
            shard: The shard as it was listed before the first import.

        Raises:
            Refused: The shard has changed meanwhile.
        """
        request = cluster_pb2.FinishRestoreRequest(
            shard_id=shard.id, backup_id=shard.restoring_from, start_epoch=shard.epoch
        )
        await self._masters.call(lambda link: link.cluster.FinishRestore, request)

    async def merge(
        self, lower_shard_id: int, upper_shard_id: int, *, request_id: str = ""
    ) -> records.MergeShardsResponse:
        """Merge two adjacent shards that have the same replicas.

        Args:
            lower_shard_id: The shard with the lower key hashes.
            upper_shard_id: The shard that follows it.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The shards cannot be merged now.
        """
        request = cluster_pb2.MergeShardsRequest(
            lower_shard_id=lower_shard_id, upper_shard_id=upper_shard_id, request_id=request_id or new_request_id()
        )
        response = await self._masters.call(lambda link: link.cluster.MergeShards, request)
        return from_proto(records.MergeShardsResponse, response)

    async def release(self, shard_id: int, *, request_id: str = "") -> None:
        """Release a shard from quarantine.

        Args:
            shard_id: The shard's id.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The shard does not exist.
        """
        request = cluster_pb2.ReleaseShardRequest(shard_id=shard_id, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.cluster.ReleaseShard, request)

    async def recover(
        self,
        shard_id: int,
        *,
        node_id: str = "",
        empty: bool = False,
        backup_id: str = "",
        dry_run: bool = False,
        accept_data_loss: bool = False,
    ) -> records.RecoverShardResponse:
        """Restart a shard that has lost its in-sync replicas, and wait until its store is ready.

        Args:
            shard_id: The shard's id.
            node_id: Use the newest copy on this worker.
            empty: Or start without data.
            backup_id: Keep the empty shard closed to clients until this backup is loaded into it.
            dry_run: Report what would happen, and change nothing.
            accept_data_loss: Confirm that acknowledged writes may be lost.

        Raises:
            Refused: Acknowledged writes could be lost, and `accept_data_loss` is not set.
        """
        request = cluster_pb2.RecoverShardRequest(
            shard_id=shard_id,
            node_id=node_id,
            empty=empty,
            backup_id=backup_id,
            dry_run=dry_run,
            accept_data_loss=accept_data_loss,
            request_id=new_request_id(),
        )
        for _ in range(RECOVER_RETRIES):
            try:
                response = await self._masters.call(lambda link: link.cluster.RecoverShard, request)
                return from_proto(records.RecoverShardResponse, response)
            except Refused as error:
                if error.reason is not RefusalReason.STALE:
                    raise
                request.request_id = new_request_id()
        response = await self._masters.call(lambda link: link.cluster.RecoverShard, request)
        return from_proto(records.RecoverShardResponse, response)

    async def discard(self, shard_id: int, node_id: str, *, accept_data_loss: bool) -> records.DiscardCopiesResponse:
        """Delete a worker's set-aside copies of a shard.

        Args:
            shard_id: The shard's id.
            node_id: The worker's id.
            accept_data_loss: Confirm that acknowledged writes may be lost.

        Raises:
            Refused: `accept_data_loss` is not set.
        """
        request = cluster_pb2.DiscardCopiesRequest(
            shard_id=shard_id, node_id=node_id, accept_data_loss=accept_data_loss
        )
        response = await self._masters.call(lambda link: link.cluster.DiscardCopies, request)
        return from_proto(records.DiscardCopiesResponse, response)

    async def plan_rebalance(self, *, stale: bool = False) -> records.PlanRebalanceResponse:
        """Return the moves the planner would start now and their effect on the balance.

        Args:
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cluster_pb2.PlanRebalanceRequest(consistency=consistency(stale))
        response = await self._masters.call(lambda link: link.cluster.PlanRebalance, request)
        return from_proto(records.PlanRebalanceResponse, response)


class ShardsClient(BlockingNamespace[AsyncShardsClient]):
    """The blocking form of `AsyncShardsClient`."""

    _ASYNC = AsyncShardsClient

    list = blocking(AsyncShardsClient.list)
    watch = blocking_iterator(AsyncShardsClient.watch, reads_ahead=False)
    locate = blocking(AsyncShardsClient.locate)
    finish_restore = blocking(AsyncShardsClient.finish_restore)
    move = blocking(AsyncShardsClient.move)
    split = blocking(AsyncShardsClient.split)
    merge = blocking(AsyncShardsClient.merge)
    release = blocking(AsyncShardsClient.release)
    recover = blocking(AsyncShardsClient.recover)
    discard = blocking(AsyncShardsClient.discard)
    plan_rebalance = blocking(AsyncShardsClient.plan_rebalance)


class AsyncMovesClient(Namespace):
    """`cluster.moves`: shard migrations."""

    async def list(
        self,
        *,
        include_ended: bool = False,
        move_id: int = 0,
        with_progress: bool = False,
        stale: bool = False,
    ) -> records.ListMovesResponse:
        """List the active moves.

        Args:
            include_ended: Also list recently finished ones.
            move_id: Only this move.
            with_progress: Include how much each has copied.
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cluster_pb2.ListMovesRequest(
            consistency=consistency(stale), include_ended=include_ended, move_id=move_id, with_progress=with_progress
        )
        response = await self._masters.call(lambda link: link.cluster.ListMoves, request)
        return from_proto(records.ListMovesResponse, response)

    async def abort(self, move_id: int, reason: str = "", *, request_id: str = "") -> None:
        """Roll back a move.

        Args:
            move_id: The move's id.
            reason: Recorded with the move.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The move does not exist, or has passed its cutover.
        """
        request = cluster_pb2.AbortMoveRequest(
            move_id=move_id, reason=reason, request_id=request_id or new_request_id()
        )
        await self._masters.call(lambda link: link.cluster.AbortMove, request)


class MovesClient(BlockingNamespace[AsyncMovesClient]):
    """The blocking form of `AsyncMovesClient`."""

    _ASYNC = AsyncMovesClient

    list = blocking(AsyncMovesClient.list)
    abort = blocking(AsyncMovesClient.abort)


class AsyncAdminClient(Namespace):
    """The cluster client's core administration calls: masters, workers, shards, moves, settings and events."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.masters = connection.shared(AsyncMastersClient)
        self.nodes = connection.shared(AsyncNodesClient)
        self.shards = connection.shared(AsyncShardsClient)
        self.moves = connection.shared(AsyncMovesClient)

    async def status(self, *, stale: bool = False) -> records.GetStatusResponse:
        """Return the leader, resource counts and current problems.

        Args:
            stale: Let a master answer from its own state, which works without a leader but may be out of date.
        """
        request = cluster_pb2.GetStatusRequest(consistency=consistency(stale))
        response = await self._masters.call(lambda link: link.cluster.GetStatus, request)
        return from_proto(records.GetStatusResponse, response)

    async def change_settings(
        self,
        *,
        rebalance_paused: bool | None = None,
        cron_paused: bool | None = None,
        replicas: int | None = None,
        copy_bytes_per_s: int | None = None,
        launches_kept: int | None = None,
        launches_kept_s: float | None = None,
        ends_hold: bool = False,
        request_id: str = "",
    ) -> records.ChangeSettingsResponse:
        """Change the given cluster settings and return all of them.

        Args:
            rebalance_paused: Pause or resume rebalancing.
            cron_paused: Pause or resume all cron jobs.
            replicas: The number of replicas per shard.
            copy_bytes_per_s: Each worker's rate limit for sending shard copies; 0 for none.
            launches_kept: How many launches to keep per cron job.
            launches_kept_s: How long to keep them, in seconds.
            ends_hold: Let a restored cluster start to work, as `clusterctl resume` does.
            request_id: Makes your own retry apply at most once. Generated if empty.
        """
        request = cluster_pb2.ChangeSettingsRequest(
            rebalance_paused=rebalance_paused,
            cron_paused=cron_paused,
            replicas=replicas,
            copy_bytes_per_s=copy_bytes_per_s,
            launches_kept=launches_kept,
            launches_kept_s=launches_kept_s,
            ends_hold=ends_hold,
            request_id=request_id or new_request_id(),
        )
        response = await self._masters.call(lambda link: link.cluster.ChangeSettings, request)
        return from_proto(records.ChangeSettingsResponse, response)

    async def events(
        self,
        *,
        from_sequence: int = 0,
        latest: int = 0,
        follow: bool = False,
        kind: str = "",
        since_ms: int = 0,
        until_ms: int = 0,
    ) -> AsyncGenerator[records.Event]:
        """Yield events from the cluster's event log, oldest first.

        Args:
            from_sequence: Yield all events from this sequence number on.
            latest: Or yield this many of the newest. 0 means 100, or all with `since_ms`.
            follow: Wait for new events indefinitely, and resume on another master after a failure or 5 s of silence.
            kind: Only events of this kind, such as "node" or "move".
            since_ms: The start of the period, in Unix milliseconds; 0 for no limit.
            until_ms: Its end, in Unix milliseconds; 0 for no limit.

        Raises:
            Overloaded: Unread events have already been dropped from the event log.
            Refused: The cluster was restored during the stream, so its events cannot be resumed.
            CoordinatorError: No master served the stream for as long as the client's timeout.
        """
        check_period(since_ms, until_ms)
        request = cluster_pb2.StreamEventsRequest(
            from_sequence=from_sequence,
            latest=latest,
            follow=follow,
            kind=kind,
            since_unix_ms=since_ms,
            until_unix_ms=until_ms,
        )
        responses = follow_stream(self._masters, lambda link: link.cluster.StreamEvents, request, is_endless=follow)
        async with aclosing(responses):
            async for response in responses:
                _resume_after(request, response)
                for event in response.events:
                    yield from_proto(records.Event, event)

    async def backup(self) -> AsyncGenerator[records.BackupResponse]:
        """Yield the masters' state as the parts of a backup file. The first part holds the metadata.

        A backup cannot be resumed: start again after any exception.

        Raises:
            Expired: The next part did not arrive within the client's timeout.
        """
        link = await self._masters.any()
        request = cluster_pb2.BackupRequest()
        stream = link.cluster.Backup(request)
        parts = aiter(stream)
        try:
            with single_attempt(link.address, request):
                while True:
                    async with asyncio.timeout(self._masters.timeout_s):
                        part = await anext(parts, None)
                    if part is None:
                        return
                    yield from_proto(records.BackupResponse, part)
        except TimeoutError:
            raise Expired(f"master {link.address} sent nothing for {self._masters.timeout_s:g} s") from None
        finally:
            stream.cancel()


class AdminClient(BlockingNamespace[AsyncAdminClient]):
    """The blocking form of `AsyncAdminClient`."""

    _ASYNC = AsyncAdminClient

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.masters = MastersClient(connection)
        self.nodes = NodesClient(connection)
        self.shards = ShardsClient(connection)
        self.moves = MovesClient(connection)

    status = blocking(AsyncAdminClient.status)
    change_settings = blocking(AsyncAdminClient.change_settings)
    events = blocking_iterator(AsyncAdminClient.events)
    backup = blocking_iterator(AsyncAdminClient.backup, reads_ahead=False)
