"""The client namespace for bottlenecks."""

from __future__ import annotations

from coordinator.api.v1.bottleneck_pb2 import ListBottlenecksRequest, ListBottlenecksResponse
from coordinator.api.v1.bottleneck_pb2_grpc import BottleneckServiceStub
from coordinator.common.rpc.blocking import Blocking, blocking
from coordinator.common.rpc.masters import Masters


class AsyncBottlenecksClient:
    """`cluster.bottlenecks`: what limits the cluster."""

    def __init__(self, masters: Masters) -> None:
        self._masters = masters

    async def list(self) -> ListBottlenecksResponse:
        """Return the bottlenecks with their evidence, each pipeline's limiting stage, and the latest actions."""
        request = ListBottlenecksRequest()
        return await self._masters.call(lambda link: link.stub(BottleneckServiceStub).ListBottlenecks, request)


class BottlenecksClient(Blocking[AsyncBottlenecksClient]):
    """The blocking form of `AsyncBottlenecksClient`."""

    list = blocking(AsyncBottlenecksClient.list)
