"""Remember the events that webhooks have delivered, for longer than their tasks are kept.

    event/DIGEST         the id of the event's task
    expiry/TIME/DIGEST   empty; for deletion in order of time

An event is recorded after its task is durable and before the sender gets a reply. Until then the task's own record
detects a redelivery. The rows belong to system keys, so no history budget evicts them, and a replay does not bring an
erased user back. Each new event deletes a few expired ones.
"""

from __future__ import annotations

import hashlib
import json

from coordinator.api.v1.state_pb2 import Mutation, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.keys import JOURNAL_PREFIX
from coordinator.common.rpc.masters import new_request_id
from worker_agent.tasks.journal.store import Journals

_PREFIX = f"{JOURNAL_PREFIX}webhook/"
"""Sorts after the timers, so the journal collector passes over it."""
EVENT, EXPIRY = f"{_PREFIX}event/", f"{_PREFIX}expiry/"
DELETED_MAX = 4


async def find_task(journals: Journals, submission: TaskSubmission) -> str:
    """Return the id of the task that an earlier delivery made, or "". Raises the errors of the state client."""
    owner, digest = _locate(submission)
    return (await journals.read_key(owner, EVENT + digest)).value.decode()


async def record(journals: Journals, submission: TaskSubmission, task_id: str) -> None:
    """Remember a delivery for `submission.remember_s`. Raises the errors of the state client."""
    (owner, digest), now_ms = _locate(submission), journals.clock.wall_ms()
    write = WriteRequest(user=owner, request_id=new_request_id(), include_hidden=True)
    rows: dict[str, bytes | None] = {}
    oldest = await journals.send(ScanRequest(user=owner, prefix=EXPIRY, limit=DELETED_MAX, include_hidden=True))
    for item in oldest.items:
        if item.key < f"{EXPIRY}{now_ms:014d}":
            rows[item.key] = rows[EVENT + item.key.rpartition("/")[2]] = None
    expires_ms = round(min(now_ms + 1000 * submission.remember_s, 10**14 - 1))
    rows |= {EVENT + digest: task_id.encode(), f"{EXPIRY}{expires_ms:014d}/{digest}": b""}
    for key, value in rows.items():
        write.mutations.append(Mutation(key=key, delete=True) if value is None else Mutation(key=key, put=value))
    await journals.send(write)


def _locate(submission: TaskSubmission) -> tuple[str, str]:
    """Return one of 256 system keys, and the event's digest. A task can be renamed, so its name is not part of it."""
    digest = hashlib.sha256(json.dumps([submission.user, submission.idempotency_key]).encode()).hexdigest()[:32]
    return _PREFIX + digest[:2], digest
