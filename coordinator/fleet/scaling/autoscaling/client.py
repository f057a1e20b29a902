"""The client namespace for autoscaling."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import scaling_pb2
from coordinator.api.v1.scaling_pb2_grpc import ScalingServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id


class AsyncScalingClient(Namespace):
    """`cluster.scaling`: the sizes of autoscaled pools. Naming any other pool raises Refused."""

    async def status(self, pool: str = "") -> records.GetScalingStatusResponse:
        """Return the size and the latest evaluation of one pool, or of all pools and the workers with shards.

        Args:
            pool: Only this pool. By default, all.
        """
        request = scaling_pb2.GetScalingStatusRequest(pool=pool)
        response = await self._masters.call(lambda link: link.stub(ScalingServiceStub).GetScalingStatus, request)
        return from_proto(records.GetScalingStatusResponse, response)

    async def check_pools(self, pools: Sequence[str]) -> list[str]:
        """Return an error for each pool that cannot be scaled, because the app does not have it.

        Args:
            pools: The names in the scaling tables that are about to be applied.
        """
        request = scaling_pb2.GetScalingStatusRequest(planned_pools=pools)
        found = await self._masters.call(lambda link: link.stub(ScalingServiceStub).GetScalingStatus, request)
        return list(found.planned_pool_errors)

    async def history(self, pool: str = "") -> records.GetScalingHistoryResponse:
        """Return the recorded decisions of one pool, or of all, oldest first.

        Args:
            pool: Only this pool. By default, all.
        """
        request = scaling_pb2.GetScalingHistoryRequest(pool=pool)
        response = await self._masters.call(lambda link: link.stub(ScalingServiceStub).GetScalingHistory, request)
        return from_proto(records.GetScalingHistoryResponse, response)

    async def set_size(self, pool: str, instances: int, *, request_id: str = "") -> records.SetPoolSizeResponse:
        """Set the desired size. Pause the pool first to keep it.

        Args:
            pool: The pool's name.
            instances: The number of instances.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            InvalidRequest: The size is outside the pool's limits.
        """
        request = scaling_pb2.SetPoolSizeRequest(
            pool=pool, instances=instances, request_id=request_id or new_request_id()
        )
        response = await self._masters.call(lambda link: link.stub(ScalingServiceStub).SetPoolSize, request)
        return from_proto(records.SetPoolSizeResponse, response)

    async def set_paused(self, pool: str, paused: bool, *, request_id: str = "") -> None:
        """Suspend or resume automatic decisions. Crashed instances are restarted either way.

        Args:
            pool: The pool's name.
            paused: True suspends the automatic decisions, and False resumes them.
            request_id: Makes your own retry apply at most once. Generated if empty.
        """
        request = scaling_pb2.SetScalingPausedRequest(
            pool=pool, paused=paused, request_id=request_id or new_request_id()
        )
        await self._masters.call(lambda link: link.stub(ScalingServiceStub).SetScalingPaused, request)

    async def unblock(self, *, request_id: str = "") -> None:
        """Clear the failed start of a worker with shards, so that another may be started.

        Args:
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: No start has failed.
        """
        request = scaling_pb2.UnblockShardScalingRequest(request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(ScalingServiceStub).UnblockShardScaling, request)


class ScalingClient(BlockingNamespace[AsyncScalingClient]):
    """The blocking form of `AsyncScalingClient`."""

    _ASYNC = AsyncScalingClient

    status = blocking(AsyncScalingClient.status)
    check_pools = blocking(AsyncScalingClient.check_pools)
    history = blocking(AsyncScalingClient.history)
    set_size = blocking(AsyncScalingClient.set_size)
    set_paused = blocking(AsyncScalingClient.set_paused)
    unblock = blocking(AsyncScalingClient.unblock)
