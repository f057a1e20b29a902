"""The client namespace for join tokens."""

from __future__ import annotations

from dataclasses import replace

from coordinator.api.v1 import enrolment_pb2
from coordinator.api.v1.enrolment_pb2_grpc import EnrolmentServiceStub
from coordinator.api.v1.enrolment_types_pb2 import CreateJoinToken
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.auth.enrolment.token import DEFAULT_TTL_S, PREFIX, JoinToken


class AsyncJoinTokensClient(Namespace):
    """`cluster.join_tokens`: tokens that admit new workers."""

    async def create(self, *, node_id: str = "", uses: int = 1, ttl_s: float = DEFAULT_TTL_S) -> tuple[JoinToken, str]:
        """Create a token, and return it with the comma-separated addresses to join. Its secret is never sent."""
        token = JoinToken()
        command = CreateJoinToken(public_key=token.public_key, node_id=node_id, uses=uses, ttl_s=ttl_s)
        request = enrolment_pb2.CreateJoinTokenRequest(token=command, request_id=new_request_id())
        response = await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).CreateJoinToken, request)
        return replace(token, ca_hash=response.ca_hash), ",".join(response.addresses)

    async def list(self) -> enrolment_pb2.ListJoinTokensResponse:
        """List the unexpired tokens."""
        request = enrolment_pb2.ListJoinTokensRequest()
        return await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).ListJoinTokens, request)

    async def revoke(self, token: str) -> enrolment_pb2.RevokeJoinTokenResponse:
        """Delete a token, given its id or its full text."""
        token_id = JoinToken.decode(token).id if PREFIX in token else token
        request = enrolment_pb2.RevokeJoinTokenRequest(id=token_id, request_id=new_request_id())
        return await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).RevokeJoinToken, request)


class JoinTokensClient(BlockingNamespace[AsyncJoinTokensClient]):
    """The blocking form of `AsyncJoinTokensClient`."""

    _ASYNC = AsyncJoinTokensClient

    create = blocking(AsyncJoinTokensClient.create)
    list = blocking(AsyncJoinTokensClient.list)
    revoke = blocking(AsyncJoinTokensClient.revoke)
