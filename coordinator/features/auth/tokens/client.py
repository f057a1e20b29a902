"""The client namespace for tokens."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import token_pb2, token_types_pb2
from coordinator.api.v1.token_pb2_grpc import TokenServiceStub
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.auth.tokens.model import DEFAULT_TTL_S, encode_scope, hash_secret, new_secret
from coordinator.features.auth.tokens.user_tokens import public_key


class AsyncTokensClient(Namespace):
    """`cluster.tokens`: bearer tokens for HTTP callers."""

    async def create(
        self,
        name: str,
        *,
        role: str = "service",
        ttl_s: float = DEFAULT_TTL_S,
        user: str | None = None,
        tasks: Iterable[str] | None = None,
        priority_max: str = "",
        allow_no_user: bool = False,
        allow_schedules: bool = False,
    ) -> str:
        """Create a token and return its secret. Only the hash is sent, so the secret cannot be retrieved later.

        Args:
            name: The token's unique name.
            role: "service", "reader" or "operator".
            ttl_s: Its lifetime in seconds.
            user: Limit it to this user's tasks.
            tasks: Limit it to these tasks and pipelines.
            priority_max: Its most urgent class, such as "P2".
            allow_no_user: Let it submit tasks without a user, to which no per-user quota applies.
            allow_schedules: With `user`, let it create schedules and delayed tasks, which outlast it. A token for
                any user always may.

        Raises:
            Refused: The name is taken.
        """
        secret = new_secret()
        scope = Scope.parse(user, tasks, priority_max, allow_schedules=allow_schedules)
        scope = replace(scope, needs_user=not allow_no_user)
        token = token_types_pb2.CreateToken(
            name=name,
            role=role,
            secret_hash=hash_secret(secret),
            ttl_s=ttl_s,
            scope=encode_scope(scope),
            public_key=public_key(secret),
        )
        request = token_pb2.CreateTokenRequest(token=token, request_id=new_request_id())
        await self._masters.call(lambda link: link.stub(TokenServiceStub).CreateToken, request)
        return secret

    async def list(self) -> records.ListTokensResponse:
        """List the tokens without their hashes."""
        request = token_pb2.ListTokensRequest()
        response = await self._masters.call(lambda link: link.stub(TokenServiceStub).ListTokens, request)
        return from_proto(records.ListTokensResponse, response)

    async def revoke(self, name: str, *, request_id: str = "") -> None:
        """Delete a token.

        Args:
            name: The token's unique name.
            request_id: Makes your own retry apply at most once. Generated if empty.

        Raises:
            Refused: The token does not exist.
        """
        request = token_pb2.RevokeTokenRequest(name=name, request_id=request_id or new_request_id())
        await self._masters.call(lambda link: link.stub(TokenServiceStub).RevokeToken, request)


class TokensClient(BlockingNamespace[AsyncTokensClient]):
    """The blocking form of `AsyncTokensClient`."""

    _ASYNC = AsyncTokensClient

    create = blocking(AsyncTokensClient.create)
    list = blocking(AsyncTokensClient.list)
    revoke = blocking(AsyncTokensClient.revoke)
