"""Store a user's secrets. The owner encrypts a value before it becomes a row, and decrypts it only for an attempt.

A row is the number of a cluster key (2 bytes), the time (6 bytes), a random nonce (12 bytes), and the value in
AES-256-GCM with the name as associated data. Each user has a key of their own, so a row that is copied to another user
or name does not decrypt. It is derived from that cluster key, which reaches only shard workers, and is in every backup.
"""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coordinator.api.v1.task_pb2 import Secret
from coordinator.apps.secrets.model import SECRETS_MAX, check_name, check_value, secrets_key
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused, Unreachable
from coordinator.common.model.keys import SECRET_PREFIX, check_user_id
from worker_agent.cluster.state.generation import being_erased
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store.tenant import Tenant

RESERVED = "~"
"""The name prefix of the secrets that the cluster itself keeps for a user. It sorts after all user-chosen names."""
_ROWS_MAX = 1_000
_KEY_NUMBER_BYTES = 2
_TIME_BYTES = 6
_NONCE_BYTES = 12

_log = logging.getLogger(__name__)


class _SecretRow(NamedTuple):
    key_number: int
    updated_unix_ms: int
    nonce: bytes
    encrypted: bytes

    @classmethod
    def parse(cls, value: bytes) -> _SecretRow:
        time_end = _KEY_NUMBER_BYTES + _TIME_BYTES
        nonce_end = time_end + _NONCE_BYTES
        return cls(
            key_number=int.from_bytes(value[:_KEY_NUMBER_BYTES]),
            updated_unix_ms=int.from_bytes(value[_KEY_NUMBER_BYTES:time_end]),
            nonce=value[time_end:nonce_end],
            encrypted=value[nonce_end:],
        )

    def encode(self) -> bytes:
        head = self.key_number.to_bytes(_KEY_NUMBER_BYTES) + self.updated_unix_ms.to_bytes(_TIME_BYTES)
        return head + self.nonce + self.encrypted


@dataclass
class Reencryption:
    """How many secrets a key rotation has re-encrypted, and how many it could not decrypt."""

    reencrypted: int = 0
    unreadable: int = 0


class Secrets:
    """The secrets of one shard's users. Methods that take a name raise InvalidRequest, or Overloaded in an erasure."""

    def __init__(self, context: OwnerContext) -> None:
        self._context = context

    def put(self, tenant: Tenant, name: str, value: bytes) -> None:
        """Create or replace a secret."""
        check_user_id(tenant.user)
        is_new = tenant.get(_row_key(tenant, check_name(name))) is None
        if is_new and len(self.list_secrets(tenant)) == SECRETS_MAX:
            raise InvalidRequest(f"user {tenant.user[:100]!r} already has {SECRETS_MAX} secrets; delete one first")
        self.store(tenant, name, check_value(value))

    def read(self, tenant: Tenant, name: str) -> str:
        """Return a secret's value, or "" if there is none.

        Raises:
            Refused: Its row is not authentic.
            Unreachable: This worker lacks its key, as it may for a moment after a rotation.
        """
        return self.load(tenant, check_name(name)).decode()

    def store(self, tenant: Tenant, name: str, value: bytes | None) -> None:
        """Encrypt and write a value under any name, also a reserved one. None deletes it."""
        now_ms = self._context.clock.wall_ms()
        row = None if value is None else self._encrypt(tenant, name, value, updated_ms=now_ms)
        tenant.put(_row_key(tenant, name), row)

    def load(self, tenant: Tenant, name: str) -> bytes:
        """Return the decrypted value under any name, also a reserved one, or empty bytes. Raises like `read`."""
        value = tenant.get(_row_key(tenant, name))
        if value is None:
            return b""
        return self._decrypt(tenant, name, _SecretRow.parse(value))

    def names(self, tenant: Tenant, prefix: str, limit: int) -> list[str]:
        """Return up to `limit` names of a user's secrets that start with `prefix`, with the prefix removed."""
        return [key.removeprefix(SECRET_PREFIX + prefix) for key in tenant.keys(SECRET_PREFIX + prefix, limit)]

    def reencrypt(self, tenant: Tenant, counts: Reencryption) -> None:
        """Encrypt a user's secrets with the newest key, and add them to `counts`."""
        if tenant.generation.is_erasing:
            return
        for key in tenant.keys(SECRET_PREFIX, _ROWS_MAX):
            name = key.removeprefix(SECRET_PREFIX)
            row = _SecretRow.parse(tenant.get(key) or b"")
            if row.key_number == self.newest_key_number():
                continue
            try:
                value = self._decrypt(tenant, name, row)
            except (Refused, Unreachable) as error:
                _log.warning("%s", error)
                counts.unreadable += 1
                continue
            tenant.put(key, self._encrypt(tenant, name, value, updated_ms=row.updated_unix_ms))
            tenant.cut()
            counts.reencrypted += 1

    def newest_key_number(self) -> int:
        """Return the number of the newest cluster key, with which all new values are encrypted."""
        return len(self._context.grants.keys().secrets_keys)

    def delete(self, tenant: Tenant, name: str) -> None:
        """Delete a secret, if it exists."""
        self.store(tenant, check_name(name), None)

    def list_secrets(self, tenant: Tenant) -> list[Secret]:
        """Return the names and times of all secrets."""
        return [
            Secret(name=key.removeprefix(SECRET_PREFIX), updated_unix_ms=_SecretRow.parse(value).updated_unix_ms)
            for key, value in tenant.scan(SECRET_PREFIX, limit=SECRETS_MAX)
            if not key.startswith(SECRET_PREFIX + RESERVED)
        ]

    def _encrypt(self, tenant: Tenant, name: str, value: bytes, *, updated_ms: int) -> bytes:
        key_number = self.newest_key_number()
        nonce = os.urandom(_NONCE_BYTES)
        encrypted = self._cipher(tenant, key_number).encrypt(nonce, value, name.encode())
        return _SecretRow(key_number=key_number, updated_unix_ms=updated_ms, nonce=nonce, encrypted=encrypted).encode()

    def _decrypt(self, tenant: Tenant, name: str, row: _SecretRow) -> bytes:
        problem = f"cannot decrypt secret {name!r} of user {tenant.user[:100]!r}"
        advice = "set it again with `clusterctl secrets set`"
        if row.key_number > self.newest_key_number():
            raise Unreachable(f"{problem}: this worker has not received key {row.key_number}; if that lasts, {advice}")
        try:
            return self._cipher(tenant, row.key_number).decrypt(row.nonce, row.encrypted, name.encode())
        except InvalidTag, ValueError:
            reason = "it was altered, or comes from another cluster"
            raise Refused(RefusalReason.PRECONDITION, f"{problem}: {reason}; {advice}") from None

    def _cipher(self, tenant: Tenant, key_number: int) -> AESGCM:
        cluster_key = secrets_key(self._context.grants.keys(), key_number)
        derivation = HKDF(SHA256(), length=32, salt=None, info=f"secrets/{tenant.name}".encode())
        return AESGCM(derivation.derive(cluster_key))


def _row_key(tenant: Tenant, name: str) -> str:
    if tenant.generation.is_erasing:
        raise being_erased(tenant.user)
    return SECRET_PREFIX + name
