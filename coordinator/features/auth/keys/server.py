"""KeyService on the masters. The first fetch creates the keys, and the first one after a revocation rotates them."""

from __future__ import annotations

import hashlib
import secrets

from coordinator.api.v1 import keys_pb2 as api
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE
from coordinator.api.v1.command_pb2 import Command
from coordinator.api.v1.keys_pb2_grpc import KeyServiceServicer, add_KeyServiceServicer_to_server
from coordinator.common.model import NodeState
from coordinator.common.model.errors import Forbidden, NoLeader
from coordinator.common.rpc import digests
from coordinator.common.tls.interceptor import caller_of
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, ServerPart, Service
from coordinator.features.auth.keys.grants import grant_ttl_ms
from coordinator.features.auth.keys.machine import CLUSTER_KEYS, KEY_BYTES, current_keys


class KeyService(KeyServiceServicer):
    """Implements keys.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master

    async def GetClusterKeys(self, request: api.GetClusterKeysRequest, context: Call) -> api.GetClusterKeysResponse:
        # Read linearizably, so that a worker that has just been removed cannot fetch the new key.
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        if (caller := caller_of(context)) and not _is_member(state, caller.id):
            raise Forbidden(f"{caller.uri} is not a member of the cluster; start it so that it registers")
        if current_keys(state) is None:
            update = api.UpdateClusterKeys(
                task_id_key=secrets.token_bytes(KEY_BYTES),
                grant_key=secrets.token_bytes(KEY_BYTES),
                grant_ttl_ms=grant_ttl_ms(self._master.config.tasks.lease_s),
            )
            await self._master.submit(Command(update_cluster_keys=update), "", context)
            raise NoLeader("the cluster's keys have just changed; try again")  # The retry is authorized again.
        return api.GetClusterKeysResponse(keys=current_keys(state), digest=_digest(state), cluster_id=state.cluster_id)

    async def RotateSecretsKey(
        self, request: api.RotateSecretsKeyRequest, context: Call
    ) -> api.RotateSecretsKeyResponse:
        command = Command(add_secrets_key=api.AddSecretsKey(secret=secrets.token_bytes(KEY_BYTES)))
        await self._master.submit(command, request.request_id, context)
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        return api.RotateSecretsKeyResponse(key_number=len(CLUSTER_KEYS.of(state)[""].secrets_keys))


def _is_member(state: State, node_id: str) -> bool:
    return node_id in state.nodes and state.nodes[node_id].state is not NodeState.LEFT


def _digest(state: State) -> bytes:
    keys = current_keys(state)
    return hashlib.sha256(keys.SerializeToString()).digest()[:8] if keys else b""


PART = ServerPart(
    services=[Service("coordinator.v1.KeyService", KeyService, add_KeyServiceServicer_to_server)],
    cache_digests={digests.CLUSTER_KEYS: lambda master, state, _: _digest(state)},
)
