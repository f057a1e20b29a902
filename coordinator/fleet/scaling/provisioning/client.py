"""The client namespace for managed instances."""

from __future__ import annotations

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import provisioning_pb2
from coordinator.api.v1.provisioning_pb2_grpc import ProvisioningServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id


class AsyncInstancesClient(Namespace):
    """`cluster.instances`: the workers that provisioners run."""

    async def list(self) -> records.ListManagedInstancesResponse:
        """List the managed pools and instances."""
        request = provisioning_pb2.ListManagedInstancesRequest()
        response = await self._masters.call(
            lambda link: link.stub(ProvisioningServiceStub).ListManagedInstances, request
        )
        return from_proto(records.ListManagedInstancesResponse, response)

    async def replace(self, instance_id: str, *, rolling: bool = False) -> None:
        """Request a new instance in place of this one, without waiting for it.

        Args:
            instance_id: An id from `list`.
            rolling: The new instance must be as healthy as this one. If it fails, the request is withdrawn.

        Raises:
            Refused: No provisioner runs this instance.
        """
        request = provisioning_pb2.ReplaceInstanceRequest(
            id=instance_id, is_rolling=rolling, request_id=new_request_id()
        )
        await self._masters.call(lambda link: link.stub(ProvisioningServiceStub).ReplaceInstance, request)


class InstancesClient(BlockingNamespace[AsyncInstancesClient]):
    """The blocking form of `AsyncInstancesClient`."""

    _ASYNC = AsyncInstancesClient

    list = blocking(AsyncInstancesClient.list)
    replace = blocking(AsyncInstancesClient.replace)
