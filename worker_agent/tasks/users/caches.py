"""The part of a user's erasure that every worker has: its caches, and what its handler processes keep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from coordinator.api.v1 import user_pb2, user_pb2_grpc
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.grpc.handlers import Context
from worker_agent.cluster.state.writes import check_user
from worker_agent.common.cache.private import erase_entries
from worker_agent.common.protocol.settings import SdkSettings

GENERATION_MAX = 1 << 53


def check_erasure(user: str, generation: int) -> None:
    """Raise InvalidRequest if the user's name or generation is invalid."""
    check_user(user)
    if generation >= GENERATION_MAX:
        raise InvalidRequest(f"generation {generation} is too large; use `clusterctl users erase`")


class UserCaches:
    """Removes a user from this worker's caches. `forget` makes its handler processes forget a user."""

    def __init__(self, sdk: SdkSettings, forget: Callable[[str], Awaitable[None]] | None) -> None:
        self._sdk = sdk
        self._forget = forget

    async def erase(self, user: str, first: Awaitable[object] | None = None) -> None:
        """Erase the user's entries in every tier, after awaiting `first`. The handlers forget even if that fails."""
        try:
            if first is not None:
                await first
            await erase_entries(self._sdk, user)
        finally:
            if self._forget:
                await self._forget(user)

    async def purge(self, user: str) -> None:
        """Erase the entries on the disk, in case this worker missed the erasure. Newer ones go too, as misses."""
        await erase_entries(self._sdk, user, is_disk_only=True)


class InstanceUserService(user_pb2_grpc.UserServiceServicer):
    """The UserService of a worker that holds no data. Authorization refuses its other methods."""

    def __init__(self, caches: UserCaches) -> None:
        self._caches = caches

    async def EraseUserCache(
        self, request: user_pb2.EraseUserCacheRequest, context: Context
    ) -> user_pb2.EraseUserCacheResponse:
        check_erasure(request.user, request.generation)
        await self._caches.erase(request.user)
        return user_pb2.EraseUserCacheResponse()

    async def PurgeUserRemains(
        self, request: user_pb2.PurgeUserRemainsRequest, context: Context
    ) -> user_pb2.PurgeUserRemainsResponse:
        check_erasure(request.user, request.generation)
        await self._caches.purge(request.user)
        return user_pb2.PurgeUserRemainsResponse()
