"""The client namespace for connections."""

from __future__ import annotations

from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.task_pb2 import DeleteConnectionRequest, ListConnectionsRequest
from coordinator.apps.connections.model import check_name
from coordinator.common.model.keys import key_hash
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.fleet.tasks.client import open_router


class AsyncConnectionsClient(Namespace):
    """`cluster.connections`: the outside accounts that a user has connected. No method returns a token."""

    async def _call(self, method: str, request: Any) -> Any:
        return await self._connection.shared(open_router).call_at(key_hash(request.user), method, request)

    async def list(self, *, user: str) -> list[records.ConnectionInfo]:
        """Return a user's connections, ordered by name.

        Args:
            user: The user's id.
        """
        response = await self._call("ListConnections", ListConnectionsRequest(user=user))
        return [from_proto(records.ConnectionInfo, each) for each in response.connections]

    async def disconnect(self, name: str, *, user: str) -> str:
        """Delete a connection's tokens, and revoke them at the service. A missing connection is not an error.

        Args:
            name: The connection's name.
            user: The user's id.

        Returns:
            "", or why the service has not revoked the grant. The user can then remove it in the service's settings.
        """
        response = await self._call("DeleteConnection", DeleteConnectionRequest(user=user, name=check_name(name)))
        return str(response.revocation_problem)


class ConnectionsClient(BlockingNamespace[AsyncConnectionsClient]):
    """The blocking form of `AsyncConnectionsClient`."""

    _ASYNC = AsyncConnectionsClient

    list = blocking(AsyncConnectionsClient.list)
    disconnect = blocking(AsyncConnectionsClient.disconnect)
