"""The client namespace for bottlenecks."""

from __future__ import annotations

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.bottleneck_pb2 import ListBottlenecksRequest
from coordinator.api.v1.bottleneck_pb2_grpc import BottleneckServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace


class AsyncBottlenecksClient(Namespace):
    """`cluster.bottlenecks`: what limits the cluster."""

    async def list(self) -> records.ListBottlenecksResponse:
        """Return the bottlenecks with their evidence, each pipeline's limiting stage, and the latest actions."""
        request = ListBottlenecksRequest()
        response = await self._masters.call(lambda link: link.stub(BottleneckServiceStub).ListBottlenecks, request)
        return from_proto(records.ListBottlenecksResponse, response)


class BottlenecksClient(BlockingNamespace[AsyncBottlenecksClient]):
    """The blocking form of `AsyncBottlenecksClient`."""

    _ASYNC = AsyncBottlenecksClient

    list = blocking(AsyncBottlenecksClient.list)
