"""The client namespace for join tokens."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import enrolment_pb2
from coordinator.api.v1.enrolment_pb2_grpc import EnrolmentServiceStub
from coordinator.api.v1.enrolment_types_pb2 import CreateJoinToken, WorkerConstraints
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.runtime.join_token import JOIN_TOKEN_PREFIX
from coordinator.features.auth.enrolment.token import DEFAULT_TTL_S, JoinToken


class AsyncJoinTokensClient(Namespace):
    """`cluster.join_tokens`: tokens that admit new workers."""

    async def create(
        self,
        *,
        role: Literal["instance", "worker", "master"] = "instance",
        node_id: str = "",
        uses: int = 1,
        ttl_s: float = DEFAULT_TTL_S,
        pools: Sequence[str] = (),
        labels: Mapping[str, str] | None = None,
        weight: float | None = None,
        zone: str = "",
        dedicated: bool = False,
        gateway: bool = False,
    ) -> tuple[JoinToken, str]:
        """Create a token that admits workers. Its secret is never sent.

        The token fixes the settings from `pools` to `dedicated`, by default to those in the masters' configuration.

        Args:
            role: An "instance" is stateless; a "worker" holds shards and can read all state. A "master" is a
                worker whose machine also runs a master, and gets the CA's key.
            node_id: Admit only a worker with this id.
            uses: How many workers it admits.
            ttl_s: Its lifetime in seconds, up to 7 days.
            pools: The pools that the worker may serve.
            labels: The worker's labels.
            weight: Its relative share of the load.
            zone: Its failure domain.
            dedicated: It runs only P0 tasks.
            gateway: Let an instance serve an HTTP gateway, where it sees the tokens of all callers.

        Returns:
            The token, and the comma-separated addresses to join.

        Raises:
            InvalidRequest: The role is invalid.
        """
        if role not in ("instance", "worker", "master"):
            raise InvalidRequest(f'invalid role {role!r}; use "instance", "worker" or "master"')
        constraints = WorkerConstraints(
            holds_shards=role != "instance",
            pools=[pools] if isinstance(pools, str) else pools,
            labels=labels,
            weight=weight or 0,
            zone=zone,
            dedicated=dedicated,
            gateway=gateway,
        )
        token = JoinToken()
        command = CreateJoinToken(
            public_key=token.public_key, node_id=node_id, uses=uses, ttl_s=ttl_s, constraints=constraints
        )
        command.admits_master = role == "master"
        request = enrolment_pb2.CreateJoinTokenRequest(token=command, request_id=new_request_id())
        response = await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).CreateJoinToken, request)
        return replace(token, ca_hash=response.ca_hash), ",".join(response.addresses)

    async def list(self) -> records.ListJoinTokensResponse:
        """List the unexpired tokens."""
        request = enrolment_pb2.ListJoinTokensRequest()
        response = await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).ListJoinTokens, request)
        return from_proto(records.ListJoinTokensResponse, response)

    async def revoke(self, token: str) -> None:
        """Delete a token.

        Args:
            token: Its id or its full text.

        Raises:
            Refused: The token does not exist.
        """
        token_id = JoinToken.decode(token).id if JOIN_TOKEN_PREFIX in token else token
        request = enrolment_pb2.RevokeJoinTokenRequest(id=token_id, request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(EnrolmentServiceStub).RevokeJoinToken, request)


class JoinTokensClient(BlockingNamespace[AsyncJoinTokensClient]):
    """The blocking form of `AsyncJoinTokensClient`."""

    _ASYNC = AsyncJoinTokensClient

    create = blocking(AsyncJoinTokensClient.create)
    list = blocking(AsyncJoinTokensClient.list)
    revoke = blocking(AsyncJoinTokensClient.revoke)
