"""Store a user's secrets. The owner encrypts a value before it becomes a row, and decrypts it only for an attempt.

A row is the time (8 bytes), a random nonce (12 bytes), and the value in AES-256-GCM with the name as associated data.
Each user has a key of their own, so a row that is copied to another user or name does not decrypt. It is derived from
the cluster's `task_id_key`, which never changes, reaches only shard workers, and is restored with a backup.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from coordinator.api.v1.task_pb2 import Secret
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.keys import SECRET_PREFIX
from coordinator.features.secrets.model import SECRETS_MAX, check_name, check_value
from worker_agent.data.state.generation import being_erased
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store.home import Home

_TIME_BYTES = 8
_NONCE_BYTES = 12


class _SecretRow(NamedTuple):
    updated_unix_ms: int
    nonce: bytes
    encrypted: bytes

    @classmethod
    def parse(cls, value: bytes) -> _SecretRow:
        rest = value[_TIME_BYTES:]
        return cls(int.from_bytes(value[:_TIME_BYTES]), rest[:_NONCE_BYTES], rest[_NONCE_BYTES:])

    def encode(self) -> bytes:
        return self.updated_unix_ms.to_bytes(_TIME_BYTES) + self.nonce + self.encrypted


class Secrets:
    """The secrets of one shard's users. Methods that take a name raise InvalidRequest, or Overloaded in an erasure."""

    def __init__(self, context: OwnerContext) -> None:
        self._context = context

    def put(self, home: Home, name: str, value: bytes) -> None:
        """Create or replace a secret."""
        key = _row_key(home, name)
        is_new = home.get(key) is None
        if is_new and len(home.keys(SECRET_PREFIX, SECRETS_MAX)) == SECRETS_MAX:
            raise InvalidRequest(f"user {home.user[:100]!r} already has {SECRETS_MAX} secrets; delete one first")
        nonce = os.urandom(_NONCE_BYTES)
        encrypted = self._cipher(home).encrypt(nonce, check_value(value), name.encode())
        home.put(key, _SecretRow(self._context.clock.wall_ms(), nonce, encrypted).encode())

    def read(self, home: Home, name: str) -> str:
        """Return a secret's value, or "" if there is none. Raises Refused if its row is not authentic."""
        value = home.get(_row_key(home, name))
        if value is None:
            return ""
        row = _SecretRow.parse(value)
        try:
            return self._cipher(home).decrypt(row.nonce, row.encrypted, name.encode()).decode()
        except (InvalidTag, ValueError):
            raise Refused(
                RefusalReason.PRECONDITION,
                f"cannot decrypt secret {name!r} of user {home.user[:100]!r}: it was altered, or comes from another "
                "cluster; set it again with `clusterctl secrets set`",
            ) from None

    def delete(self, home: Home, name: str) -> None:
        """Delete a secret, if it exists."""
        home.put(_row_key(home, name), None)

    def list_secrets(self, home: Home) -> list[Secret]:
        """Return the names and times of all secrets."""
        return [
            Secret(name=key.removeprefix(SECRET_PREFIX), updated_unix_ms=_SecretRow.parse(value).updated_unix_ms)
            for key, value in home.scan(SECRET_PREFIX, limit=SECRETS_MAX)
        ]

    def _cipher(self, home: Home) -> AESGCM:
        derivation = HKDF(SHA256(), length=32, salt=None, info=f"secrets/{home.name}".encode())
        return AESGCM(derivation.derive(self._context.grants.keys().task_id_key))


def _row_key(home: Home, name: str) -> str:
    if home.generation.is_erasing:
        raise being_erased(home.user)
    return SECRET_PREFIX + check_name(name)
