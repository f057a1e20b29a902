"""Remember the events that webhooks have delivered, for longer than their tasks are kept.

    event/DIGEST         the id of the event's task
    expiry/TIME/DIGEST   empty; for deletion in order of time

An event is recorded after its task is durable and before the sender gets a reply. Until then the task's own record
detects a redelivery. The rows belong to system keys, so no history budget evicts them, and a redrive does not bring an
erased user back. Each new event deletes a few expired ones.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable
from typing import Any

from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model import Clock
from coordinator.common.model.keys import JOURNAL_PREFIX
from coordinator.common.rpc.masters import new_request_id

_PREFIX = f"{JOURNAL_PREFIX}webhook/"
EVENT = f"{_PREFIX}event/"
EXPIRY = f"{_PREFIX}expiry/"
DELETED_MAX = 4


class Deliveries:
    """Stores which task each webhook event created, to detect redeliveries. `send` makes a State API request."""

    def __init__(self, send: Callable[[Any], Awaitable[Any]], clock: Clock) -> None:
        self._send = send
        self._clock = clock

    async def find_task(self, submission: TaskSubmission) -> str:
        """Return the id of the task that an earlier delivery made, or "". Raises the errors of the state client."""
        owner, digest = _locate(submission)
        request = ReadRequest(user=owner, keys=[EVENT + digest], include_hidden=True)
        response = await self._send(request)
        return str(response.items[0].value.decode()) if response.items else ""

    async def record(self, submission: TaskSubmission, task_id: str) -> None:
        """Remember a delivery for `submission.remember_s`. Raises the errors of the state client."""
        owner, digest = _locate(submission)
        now_ms = self._clock.wall_ms()
        # By key, so that a put replaces the deletion of an expired record of the same event.
        mutations: dict[str, Mutation] = {}
        oldest = await self._send(ScanRequest(user=owner, prefix=EXPIRY, limit=DELETED_MAX, include_hidden=True))
        for item in oldest.items:
            is_expired = item.key < f"{EXPIRY}{now_ms:014d}"
            if is_expired:
                event_key = EVENT + item.key.rpartition("/")[2]
                mutations[item.key] = Mutation(key=item.key, delete=True)
                mutations[event_key] = Mutation(key=event_key, delete=True)
        expires_ms = round(min(now_ms + 1000 * submission.remember_s, 10**14 - 1))  # A key has room for 14 digits.
        expiry_key = f"{EXPIRY}{expires_ms:014d}/{digest}"
        mutations[EVENT + digest] = Mutation(key=EVENT + digest, put=task_id.encode())
        mutations[expiry_key] = Mutation(key=expiry_key, put=b"")
        await self._send(
            WriteRequest(user=owner, mutations=mutations.values(), request_id=new_request_id(), include_hidden=True)
        )


def _locate(submission: TaskSubmission) -> tuple[str, str]:
    """Return the system key (one of 256) whose rows record a webhook event, and the event's digest.

    The digest is a hash of the user and the idempotency key. It omits the task's name, because a task can be renamed.
    """
    digest = hashlib.sha256(json.dumps([submission.user, submission.idempotency_key]).encode()).hexdigest()[:32]
    return _PREFIX + digest[:2], digest
