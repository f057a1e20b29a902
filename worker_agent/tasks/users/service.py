"""UserService: this worker's part in suspending, exporting and erasing a user."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial

from coordinator.api.v1 import user_pb2, user_pb2_grpc
from coordinator.apps.users.snapshot import export_user
from coordinator.common.model.blob_layout import TRASH
from coordinator.common.model.errors import CoordinatorError, TimedOut
from coordinator.common.model.keys import key_hash
from coordinator.common.runtime.grpc.handlers import Context
from worker_agent.cluster.blobs.bucket import check_writable
from worker_agent.cluster.blobs.store import BlobRows
from worker_agent.cluster.shards.upkeep import DiskUpkeep
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.generation import being_erased, read_generation
from worker_agent.cluster.state.operations import CALL_TIMEOUT_S, request_deadline_s
from worker_agent.cluster.state.routing import Routing
from worker_agent.cluster.state.writes import check_user
from worker_agent.cluster.storage.interface import Reader
from worker_agent.common.oauth_http import revoke
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.users.caches import UserCaches, check_erasure
from worker_agent.tasks.users.rows import Cursor, erase_step

WORK_S = 2.0
"""A call returns after about this long, and the client calls again."""


class UserService(user_pb2_grpc.UserServiceServicer):
    """The methods are documented in user.proto."""

    def __init__(
        self,
        core: StateCore,
        blobs: BlobRows,
        owners: Owners,
        disk: DiskUpkeep,
        caches: UserCaches,
        *,
        has_issuer: bool,
    ) -> None:
        self._core = core
        self._blobs = blobs
        self._owners = owners
        self._disk = disk
        self._caches = caches
        self._has_issuer = has_issuer

    async def SuspendUser(self, request: user_pb2.SuspendUserRequest, context: Context) -> user_pb2.SuspendUserResponse:
        await self._set_suspended(request.user, True)
        return user_pb2.SuspendUserResponse()

    async def ResumeUser(self, request: user_pb2.ResumeUserRequest, context: Context) -> user_pb2.ResumeUserResponse:
        await self._set_suspended(request.user, False)
        return user_pb2.ResumeUserResponse()

    async def _set_suspended(self, user: str, is_suspended: bool) -> None:
        check_user(user)
        owner, driver = await self._owners.at(key_hash(user)), self._owners.driver
        self._owners.check_writable(owner)
        tenant = driver.apply(owner.tenant, user)
        await driver.ask(tenant, lambda: owner.suspension.set_suspended(tenant, is_suspended), is_change=True)

    async def EraseUser(self, request: user_pb2.EraseUserRequest, context: Context) -> user_pb2.EraseUserResponse:
        check_erasure(request.user, request.above)
        owner = await self._owners.at(key_hash(request.user))
        if request.keeps_access:  # A filling disk accepts the erasure, but would refuse the import that follows it.
            self._owners.check_space_for_import(owner)
        if request.needs_bucket and self._blobs.bucket:
            await check_writable(self._blobs.bucket)
        end_s = asyncio.get_running_loop().time() + WORK_S  # A slow service must not make the call time out.
        problems = {} if request.keeps_access else await self._revoke_grants(request.user)
        response = await self._erase(request, end_s)
        response.revocation_problems.update(problems)
        return response

    async def _revoke_grants(self, user: str) -> dict[str, str]:
        """Revoke a user's connections at their services, and return the problems by their names."""
        owner = await self._owners.at(key_hash(user))
        tenant = self._owners.driver.apply(owner.tenant, user)
        grants = self._owners.driver.apply(owner.connections.grants, tenant)
        problems = await asyncio.gather(*map(revoke, grants))
        return {grant.info.name: problem for grant, problem in zip(grants, problems, strict=True) if problem}

    async def _erase(self, request: user_pb2.EraseUserRequest, end_s: float) -> user_pb2.EraseUserResponse:
        user = request.user
        loop = asyncio.get_running_loop()
        step = partial(
            erase_step, self._core.send, user, request.above, keeps_access=request.keeps_access, cursor=Cursor()
        )
        while not (generation := await step(self._blobs.clock.wall_ms())):
            if loop.time() >= end_s:
                return user_pb2.EraseUserResponse()
        if self._has_issuer:  # Its tokens count whole seconds, and one that is issued after the erasure must work.
            await asyncio.sleep(min(1, (generation + -generation % 1000 - self._blobs.clock.wall_ms()) / 1000))
        response = user_pb2.EraseUserResponse(generation=generation)
        if request.keeps_access:  # The user has no data until the import goes on. The collector empties the trash.
            return response
        async for page in self._blobs.pages(user, TRASH):
            # A row with a later time belongs to an upload that may still arrive. The collector deletes it then.
            for trash in (each for each in page if int(each.value) <= self._blobs.clock.wall_ms()):
                if loop.time() >= end_s + WORK_S:
                    return user_pb2.EraseUserResponse()
                try:
                    async with asyncio.timeout(WORK_S):
                        if not await self._blobs.delete_object(user, trash):
                            response.bucket_problem = "a backup is running, or blobs.url is not set"
                except (CoordinatorError, TimeoutError) as error:
                    response.bucket_problem = str(error) or f"it did not answer within {WORK_S:g} s"
                if response.bucket_problem:
                    return response
        return response

    async def EraseUserCache(
        self, request: user_pb2.EraseUserCacheRequest, context: Context
    ) -> user_pb2.EraseUserCacheResponse:
        check_erasure(request.user, request.generation)
        await self._caches.erase(request.user, first=self._disk.purge_copies(request.user, request.generation))
        return user_pb2.EraseUserCacheResponse()

    async def PurgeUserRemains(
        self, request: user_pb2.PurgeUserRemainsRequest, context: Context
    ) -> user_pb2.PurgeUserRemainsResponse:
        check_erasure(request.user, request.generation)
        await self._caches.purge(request.user)
        return user_pb2.PurgeUserRemainsResponse(places=await self._disk.find_remains(request.user, request.generation))

    async def ExportUser(  # type: ignore[override]  # The generated types do not allow `context.write` handlers.
        self, request: user_pb2.ExportUserRequest, context: Context
    ) -> None:
        async def send(batch: user_pb2.ExportUserResponse) -> None:
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):  # An open snapshot blocks checkpoints.
                    await context.write(batch)
            except TimeoutError:
                raise TimedOut(f"export aborted: the client read nothing for {CALL_TIMEOUT_S:g} s") from None

        check_user(request.user)
        scope = Routing(request_deadline_s(context.time_remaining()), is_forwarded=True)
        user = request.user
        await self._core.send_snapshot(key_hash(user), scope, lambda snapshot, _: _export(user, snapshot), send)


def _export(user: str, snapshot: Reader) -> Iterator[user_pb2.ExportUserResponse]:
    generation = read_generation(snapshot, user)
    if generation and generation.is_erasing:
        raise being_erased(user)
    yield from export_user(user, snapshot)
