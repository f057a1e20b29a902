"""TokenService on the masters."""

from __future__ import annotations

import hashlib

from coordinator.api.v1 import token_pb2, token_pb2_grpc, token_types_pb2
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.rpc import digests
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.features.auth.tokens.machine import TOKENS


class TokenService(token_pb2_grpc.TokenServiceServicer):
    """Implements token.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._encoded_rows: object = None
        self._encoded = token_pb2.SyncTokensResponse()

    async def CreateToken(self, request: token_pb2.CreateTokenRequest, context: Call) -> token_pb2.CreateTokenResponse:
        await self._master.submit(Command(create_token=request.token), request.request_id, context)
        return token_pb2.CreateTokenResponse()

    async def RevokeToken(self, request: token_pb2.RevokeTokenRequest, context: Call) -> token_pb2.RevokeTokenResponse:
        command = Command(revoke_token=token_types_pb2.RevokeToken(name=request.name))
        await self._master.submit(command, request.request_id, context)
        return token_pb2.RevokeTokenResponse()

    async def ListTokens(self, request: token_pb2.ListTokensRequest, context: Call) -> token_pb2.ListTokensResponse:
        response = token_pb2.ListTokensResponse(tokens=(await self._read(context)).tokens)
        for token in response.tokens:
            token.ClearField("secret_hash")
        return response

    async def SyncTokens(self, request: token_pb2.SyncTokensRequest, context: Call) -> token_pb2.SyncTokensResponse:
        response = await self._read(context)
        if response.digest == request.known_digest:
            return token_pb2.SyncTokensResponse(digest=response.digest)
        return response

    async def _read(self, context: Call) -> token_pb2.SyncTokensResponse:
        return self.encode(await self._master.read(CONSISTENCY_LINEARIZABLE, context))

    def encode(self, state: State) -> token_pb2.SyncTokensResponse:
        """Return all tokens, which are encoded once per change."""
        if TOKENS.of(state) is not self._encoded_rows:
            encoded = token_pb2.SyncTokensResponse(tokens=[token.to_proto() for token in TOKENS.sorted_rows(state)])
            encoded.digest = hashlib.sha256(encoded.SerializeToString()).digest()
            self._encoded_rows, self._encoded = TOKENS.of(state), encoded
        return self._encoded


PART = ServerPart(
    services=[Service("coordinator.v1.TokenService", TokenService, token_pb2_grpc.add_TokenServiceServicer_to_server)],
    cache_digests={digests.TOKENS: lambda master, state, _: master.shared(TokenService).encode(state).digest},
)
