"""ProvisioningService on the masters. The autoscaler's leader task runs the reconciler."""

from __future__ import annotations

from coordinator.api.v1 import provisioning_pb2 as api
from coordinator.api.v1 import provisioning_pb2_grpc as rpc
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.provisioning_types_pb2 import ReplaceInstance
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.fleet.scaling.provisioning.machine import MANAGED_INSTANCES, MANAGED_POOLS
from coordinator.fleet.scaling.provisioning.model import REASONS_V1, Reason
from coordinator.fleet.scaling.provisioning.status import problems


class ProvisioningService(rpc.ProvisioningServiceServicer):
    """Implements provisioning.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def ListManagedInstances(
        self, request: api.ListManagedInstancesRequest, context: Call
    ) -> api.ListManagedInstancesResponse:
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        return api.ListManagedInstancesResponse(
            pools=[row.to_proto() for row in MANAGED_POOLS.sorted_rows(state)],
            instances=[row.to_proto() for row in MANAGED_INSTANCES.sorted_rows(state)],
        )

    async def ReplaceInstance(self, request: api.ReplaceInstanceRequest, context: Call) -> api.ReplaceInstanceResponse:
        reason = REASONS_V1[Reason.ROLLING] if request.is_rolling else "requested by an operator"
        command = Command(replace_instance=ReplaceInstance(id=request.id, reason=reason, is_rolling=request.is_rolling))
        await self._master.submit(command, request.request_id, context)
        return api.ReplaceInstanceResponse()


PART = ServerPart(
    services=[
        Service(
            "coordinator.v1.ProvisioningService", ProvisioningService, rpc.add_ProvisioningServiceServicer_to_server
        )
    ],
    diagnose=lambda master, state: problems(state),
)
