"""The client namespace for secrets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.keys_pb2 import RotateSecretsKeyRequest
from coordinator.api.v1.keys_pb2_grpc import KeyServiceStub
from coordinator.api.v1.task_pb2 import DeleteSecretRequest, ListSecretsRequest, SetSecretRequest
from coordinator.apps.secrets.model import check_name, check_value
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import key_hash
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace
from coordinator.common.rpc.masters import new_request_id
from coordinator.common.rpc.outcomes import after_change
from coordinator.fleet.tasks.client import open_router

REENCRYPTION_TIMEOUT_S = 300.0


@dataclass(frozen=True)
class KeyRotation:
    """The result of `cluster.secrets.rotate_key`."""

    key_number: int
    """How often the key has been rotated."""
    reencrypted: int
    """The number of secrets that were encrypted again."""
    unreadable: int
    """The number of those that no key of the cluster decrypts. They must be set again."""


class AsyncSecretsClient(Namespace):
    """`cluster.secrets`: a user's passwords and tokens. Only that user's tasks can read them, with `ctx.secrets`."""

    async def _call(self, method: str, user: str, request: Any) -> Any:
        place, request.user = key_hash(user), user
        return await self._connection.shared(open_router).call_at(place, method, request)

    async def set(self, name: str, value: str, *, user: str) -> None:
        """Create or replace a secret.

        Args:
            name: Up to 128 ASCII letters, digits and _ . - : @
            value: Text of up to 16 KiB.
            user: The user's id.

        Raises:
            InvalidRequest: The name or the value is invalid, or the user already has 100 other secrets.
        """
        if not isinstance(value, str):
            raise InvalidRequest(f"the secret is a {type(value).__name__}; pass a string")
        data = check_value(value.encode(errors="surrogatepass"))
        await self._call("SetSecret", user, SetSecretRequest(name=check_name(name), value=data))

    async def list(self, *, user: str) -> list[records.Secret]:
        """Return the names of a user's secrets, and when each was set.

        Args:
            user: The user's id.
        """
        response = await self._call("ListSecrets", user, ListSecretsRequest())
        return [from_proto(records.Secret, each) for each in response.secrets]

    async def delete(self, name: str, *, user: str) -> None:
        """Delete a secret. A missing one is not an error.

        Args:
            name: The secret's name.
            user: The user's id.
        """
        await self._call("DeleteSecret", user, DeleteSecretRequest(name=check_name(name)))

    async def rotate_key(self) -> KeyRotation:
        """Encrypt all users' secrets with a new key. Tasks can read them throughout. For operators.

        Raises:
            OutcomeUnknown: A shard was unavailable for five minutes. Nothing is lost; call it again.
        """
        request = RotateSecretsKeyRequest(request_id=new_request_id())
        created = await self._masters.call(lambda link: link.stub(KeyServiceStub).RotateSecretsKey, request)
        router = self._connection.shared(open_router)
        with after_change(f"key {created.key_number} was created"):
            responses = await router.reencrypt_secrets(created.key_number, REENCRYPTION_TIMEOUT_S)
        return KeyRotation(
            key_number=created.key_number,
            reencrypted=sum(each.reencrypted for each in responses),
            unreadable=sum(each.unreadable for each in responses),
        )


class SecretsClient(BlockingNamespace[AsyncSecretsClient]):
    """The blocking form of `AsyncSecretsClient`."""

    _ASYNC = AsyncSecretsClient

    set = blocking(AsyncSecretsClient.set)
    list = blocking(AsyncSecretsClient.list)
    delete = blocking(AsyncSecretsClient.delete)
    rotate_key = blocking(AsyncSecretsClient.rotate_key)
