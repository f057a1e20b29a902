"""ClusterService RPCs that manage the masters: leadership transfer, membership, disk replacement and backup.

Any master can serve a backup. It reads its own state after a read barrier, so the backup includes every write
acknowledged before the call. The immutable state is encoded in a throttled thread, like a snapshot. The response stream
is the complete backup file, including its checksum.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from coordinator.api.v1 import cluster_pb2, command_pb2, snapshot_pb2
from coordinator.api.v1.access_types_pb2 import Revocation
from coordinator.common.config.addresses import is_loopback
from coordinator.common.config.loader import validate, with_masters
from coordinator.common.model import AdmittedMaster
from coordinator.common.model.codec import member_from_proto
from coordinator.common.model.errors import ConfigError, InvalidRequest, Overloaded, RefusalReason, Refused
from coordinator.common.rpc.outcomes import after_change
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.certificates import Role
from coordinator.core.machine.backup import encode_backup
from coordinator.core.raft.interface import encode_throttled
from coordinator.core.serving import Call
from coordinator.server.rpc.base import ClusterParts
from coordinator.server.rpc.context import LEADER_POLL_S, time_left_s

CHUNK_BYTES = 256 << 10
BACKUPS_MAX = 2
"""Maximum concurrent backups per master. Each holds the encoded state in memory."""
CATCH_UP_S = 1.0
"""How long a leadership transfer waits for the target to catch up under write load."""
WAIT_SHARE = 0.8
"""Fraction of the caller's deadline that a replacement may wait, leaving time to return a useful error."""


class ClusterMasters:
    """Handlers for the RPCs that manage the masters."""

    def __init__(self, parts: ClusterParts) -> None:
        self._parts = parts
        self._master = parts.master
        self._backups = 0
        self._replacing = asyncio.Lock()

    # Leadership transfer

    async def TransferLeadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Call
    ) -> cluster_pb2.TransferLeadershipResponse:
        async def handle_locally() -> cluster_pb2.TransferLeadershipResponse:
            return await self._transfer(request, context)

        known = [master.id for master in self._master.config.masters]
        for master_id in (request.target_id, request.leader_id):
            if master_id and master_id not in known:
                raise InvalidRequest(f"unknown master {master_id!r}; use one of {', '.join(known)}")
        if not request.leader_id:
            # Pin the leader before forwarding. If the request is forwarded twice, the new leader must not transfer
            # again.
            request.leader_id = await self._master.wait_for_leader(time_left_s(context))
        return await self._parts.forwarder.answer(context, handle_locally, "TransferLeadership", request)

    async def _transfer(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Call
    ) -> cluster_pb2.TransferLeadershipResponse:
        raft, self_id = self._master.raft, self._master.self_id
        if request.leader_id == self_id != request.target_id:
            if len(self._master.config.masters) == 1:
                raise Refused(RefusalReason.PRECONDITION, f"cannot transfer leadership: {self_id} is the only master")
            await self._transfer_with_retries(request.target_id or None)
            with after_change(f"{self_id} has stepped down"):
                leader_id = await self._master.wait_for_leader(time_left_s(context))
        else:
            leader_id = await self._master.wait_for_leader(time_left_s(context))
        return cluster_pb2.TransferLeadershipResponse(leader_id=leader_id, term=raft.term)

    async def _transfer_with_retries(self, target_id: str | None) -> None:
        """Retry the transfer for up to CATCH_UP_S, because under load a follower is only intermittently up to date."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + CATCH_UP_S
        while True:
            try:
                return await self._master.raft.transfer_leadership(target_id)
            except Refused:
                if loop.time() >= deadline_s:
                    raise
            await asyncio.sleep(LEADER_POLL_S / 4)

    # Membership

    async def AddMaster(self, request: cluster_pb2.AddMasterRequest, context: Call) -> cluster_pb2.AddMasterResponse:
        async def handle_locally() -> cluster_pb2.AddMasterResponse:
            member, config = member_from_proto(request.member), self._master.config
            if member.id.casefold() in map(str.casefold, self._master.raft.state.nodes):
                raise InvalidRequest(f"the id {member.id} is taken by a worker; use another")
            if is_loopback(member.peer_address) != is_loopback(self._master.me.peer_address):
                addresses = f"{member.peer_address} and {self._master.me.peer_address}"
                raise InvalidRequest(f"masters at {addresses} cannot reach each other; neither may be on loopback")
            try:
                validate(with_masters(config, (*config.masters, member), self._master.self_id))
            except ConfigError as error:
                raise InvalidRequest(f"cannot add master {member.id}: {error}") from None
            await self._parts.driver.membership.add(member)
            return cluster_pb2.AddMasterResponse()

        return await self._parts.forwarder.answer(context, handle_locally, "AddMaster", request)

    async def RemoveMaster(
        self, request: cluster_pb2.RemoveMasterRequest, context: Call
    ) -> cluster_pb2.RemoveMasterResponse:
        async def handle_locally() -> cluster_pb2.RemoveMasterResponse:
            await self._parts.driver.membership.remove(request.master_id)
            revocation = Revocation(role=Role.MASTER.value, id=request.master_id)
            with after_change(f"{request.master_id} is no longer a member, but its certificate is not revoked yet"):
                await self._master.submit(command_pb2.Command(revoke_certificates=revocation), "", context)
            return cluster_pb2.RemoveMasterResponse()

        return await self._parts.forwarder.answer(context, handle_locally, "RemoveMaster", request)

    # Disk replacement

    async def ReplaceMaster(
        self, request: cluster_pb2.ReplaceMasterRequest, context: Call
    ) -> cluster_pb2.ReplaceMasterResponse:
        async def handle_locally() -> cluster_pb2.ReplaceMasterResponse:
            # Serialize replacements, so that a retry finds the disk already admitted.
            async with self._replacing:
                return await self._replace(request, context)

        known = [master.id for master in self._master.config.masters]
        if request.master_id not in known:
            raise InvalidRequest(f"unknown master {request.master_id!r}; use one of {', '.join(known)}")
        return await self._parts.forwarder.answer(context, handle_locally, "ReplaceMaster", request)

    async def _replace(
        self, request: cluster_pb2.ReplaceMasterRequest, context: Call
    ) -> cluster_pb2.ReplaceMasterResponse:
        raft, id = self._master.raft, request.master_id
        if id == self._master.self_id:
            raise Refused(RefusalReason.PRECONDITION, f"cannot replace {id}: it is the leader, so its disk is in use")
        deadline_s = asyncio.get_running_loop().time() + time_left_s(context) * WAIT_SHARE
        disk_id = await self._wait_for_learner(id, deadline_s, raft.state.masters.get(id))
        if (admitted := raft.state.masters.get(id)) is None or admitted.disk_id != disk_id:
            admit = command_pb2.AdmitMaster(master_id=id, disk_id=disk_id)
            await self._master.submit(command_pb2.Command(admit_master=admit), "", context)
        await self._wait(lambda: self._is_voter(id), deadline_s)
        return cluster_pb2.ReplaceMasterResponse(disk_id=disk_id)

    async def _wait_for_learner(self, id: str, deadline_s: float, admitted: AdmittedMaster | None) -> str:
        """Wait for a learner to reach the current commit index, and return its disk id.

        A disk that is already admitted also passes. Raises Refused for any other voter, and for a master that is
        disconnected or still behind at the deadline.
        """
        raft = self._master.raft
        target_index = raft.status().commit_index

        def is_caught_up() -> bool:
            progress = raft.peer_progress(id)
            return progress is not None and progress.is_learner and progress.matched_index >= target_index

        await self._wait(lambda: is_caught_up() or self._is_voter(id), deadline_s)
        progress = raft.peer_progress(id)
        if progress is None:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"{id} is not connected to the leader {self._master.self_id}; start it with an empty data directory",
            )
        if not progress.is_learner and (admitted is None or admitted.disk_id != progress.disk_id):
            raise Refused(
                RefusalReason.PRECONDITION,
                f"{id} is already a voter, so there is nothing to replace; to reset it, first stop {id} and move "
                "its data directory away",
            )
        if progress.is_learner and progress.matched_index < target_index:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"{id} is still {target_index - progress.matched_index} log entries behind; try again later",
            )
        return progress.disk_id

    def _is_voter(self, id: str) -> bool:
        progress = self._master.raft.peer_progress(id)
        return progress is not None and not progress.is_learner and progress.matched_index > 0

    @staticmethod
    async def _wait(condition: Callable[[], bool], deadline_s: float) -> None:
        loop = asyncio.get_running_loop()
        while not condition() and loop.time() < deadline_s:  # noqa: ASYNC110 - several conditions, no event
            await asyncio.sleep(LEADER_POLL_S)

    # Backups

    async def Backup(
        self, request: cluster_pb2.BackupRequest, context: Call
    ) -> AsyncIterator[cluster_pb2.BackupResponse]:
        if self._backups >= BACKUPS_MAX:
            raise Overloaded(f"{self._backups} backups are in progress on {self._master.self_id}; try again later")
        self._backups += 1
        try:
            data, first = await self._make_backup(context)
            first.data = data[:CHUNK_BYTES]
            yield first
            for offset in range(CHUNK_BYTES, len(data), CHUNK_BYTES):
                yield cluster_pb2.BackupResponse(data=data[offset : offset + CHUNK_BYTES])
        finally:
            self._backups -= 1

    async def _make_backup(self, context: Call) -> tuple[bytes, cluster_pb2.BackupResponse]:
        master = self._master
        state = await master.read(cluster_pb2.CONSISTENCY_LINEARIZABLE, context)
        if not state.cluster_id:
            raise Refused(RefusalReason.PRECONDITION, "the cluster is not initialized yet; there is nothing to back up")
        header = snapshot_pb2.BackupHeader(
            cluster_name=master.config.name,
            term=master.raft.term,
            taken_unix_ms=master.clock.wall_ms(),
            master_id=master.self_id,
            software_version=build_version(),
        )
        data = await asyncio.to_thread(encode_backup, header, state, encode_throttled)
        return data, cluster_pb2.BackupResponse(file_bytes=len(data), index=state.index, cluster_id=state.cluster_id)
