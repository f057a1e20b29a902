"""Issue and verify grants. A grant is an owner's signed statement that an instance runs a task. No I/O.

A stateless instance's certificate gives it no access to user data. To use a user's blobs and quotas, it presents the
grant of a running attempt. The owner sends a grant with each assignment, and a new one once per lease period while the
attempt runs. The signed form is a serialized `Grant` followed by its HMAC-SHA256.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable

from coordinator.api.v1.keys_pb2 import ClusterKeys, Grant
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model import Clock
from coordinator.common.model.errors import Forbidden, GrantExpired

SIGNATURE_BYTES = 32
MARGIN_S = 60.0
"""Covers a request that is retried through a failover with the grant that it started with."""


def grant_ttl_ms(lease_s: float) -> int:
    """Return a grant's lifetime: one lease until its renewal, another until the attempt times out, and a margin."""
    return round(1000 * (2 * lease_s + MARGIN_S))


class Grants:
    """Issues and verifies grants on a shard worker. Until the worker has the keys, the error of `keys` propagates.

    Args:
        clock: The cluster's clock, so that no worker's own wall clock matters.
    """

    def __init__(self, keys: Callable[[], ClusterKeys], clock: Clock, lease_s: float) -> None:
        self.keys = keys
        self._clock = clock
        self._ttl_ms = grant_ttl_ms(lease_s)

    def issue(self, task: Task, generation: int, instance_id: str) -> bytes:
        """Return a signed grant for the instance that runs a task."""
        now_ms = self._clock.wall_ms()
        content = Grant(
            user=task.user,
            task_id=task.id,
            task_name=task.name,
            pool=task.pool,
            generation=generation,
            instance_id=instance_id,
            expires_unix_ms=now_ms + self._ttl_ms,
        ).SerializeToString()
        return content + hmac.digest(self._secret(now_ms), content, "sha256")

    def user_key(self, user: str, generation: int) -> bytes:
        """Return the key of the user's private cache entries. It changes with an erasure and with the grant key."""
        # No serialized Grant starts with a zero byte, so this is never the signature of one.
        content = f"\0cache/{generation}/{user}".encode()
        return hmac.digest(self._secret(self._clock.wall_ms()), content, "sha256") if user else b""

    def _secret(self, now_ms: int) -> bytes:
        keys = self.keys().grant_keys
        return next((key for key in reversed(keys) if key.signs_from_unix_ms <= now_ms), keys[0]).secret

    def verify(self, signed: bytes, instance_id: str) -> Grant:
        """Return the content of a grant that the instance `instance_id` has sent. Raises Forbidden or GrantExpired."""
        content, signature, now_ms = signed[:-SIGNATURE_BYTES], signed[-SIGNATURE_BYTES:], self._clock.wall_ms()
        if not signed or not any(
            hmac.compare_digest(signature, hmac.digest(key.secret, content, "sha256"))
            for key in reversed(self.keys().grant_keys)
            if not 0 < key.expires_unix_ms <= now_ms
        ):
            raise Forbidden(f"instance {instance_id} sent no valid grant; it may only act for the tasks that it runs")
        grant = Grant.FromString(content)
        if grant.instance_id != instance_id:
            raise Forbidden(f"instance {instance_id} sent a grant that was issued to {grant.instance_id}")
        if grant.expires_unix_ms <= now_ms:
            raise GrantExpired(f"the grant of instance {instance_id} for task {grant.task_id} has expired")
        return grant
