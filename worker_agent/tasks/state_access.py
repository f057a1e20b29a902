"""What a grant allows in the shards: its user's state, its task's journal, and the cache versions. Pure.

The dispatcher and the collector act on journal rows with their own authority, so the rows that an instance writes must
be well-formed and about its own task.
"""

from __future__ import annotations

import re

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.keys_pb2 import Grant
from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, TASK_STATE_UNSPECIFIED
from coordinator.common.model.errors import Forbidden, TaskNotFound
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.features.auth.keys.grants import Grants, submission_digest
from coordinator.features.blobs.reference import NAME_PREFIX
from coordinator.features.tasks.model import task_partition
from worker_agent.tasks.executor.cache_versions import VERSION_BYTES, is_version_row
from worker_agent.tasks.journal.layout import DONE, HEAD, OPEN, ROWS, Address, token_prefix

Request = ReadRequest | ScanRequest | WriteRequest

_DONE_KEY = re.compile(rf"{DONE}[0-9]{{14}}/(.+)", re.DOTALL)
_DONE_VALUE = re.compile(rb"([0-9a-f]{1,64}) [0-9]{1,18}")


def check_access(grants: Grants, request: Request, instance_id: str) -> None:
    """Raise Forbidden unless an instance's request has a valid grant that covers all of it."""
    grant, user = grants.verify(request.grant, instance_id), request.user
    match request:
        case ReadRequest():
            is_allowed = all(_may_reach(grant, user, key) for key in request.keys or [""])
        case ScanRequest() if request.include_hidden:
            is_allowed = request.prefix.startswith(ROWS) and _may_reach(grant, user, request.prefix)
        case ScanRequest():
            is_allowed = user == grant.user
        case WriteRequest():
            is_allowed = not request.delete_user and all(_may_write(grant, user, each) for each in request.mutations)
    if not is_allowed:
        raise Forbidden(
            f"the grant for task {grant.task_id} does not cover this request for user {user[:64]!r}; "
            "an instance may only use that task's journal and its user's state"
        )


def _may_reach(grant: Grant, user: str, key: str) -> bool:
    if key.startswith(NAME_PREFIX):
        return user == grant.user
    if not key.startswith(SYSTEM_PREFIX):
        return user == grant.user or is_version_row(user, key)
    task_id = grant.task_id
    if user != Address.of(task_id, grant.user).owner:
        return False
    if key in (HEAD + task_id, OPEN + task_id):
        return True
    done = _DONE_KEY.fullmatch(key)
    return done[1] == task_id if done else key.startswith(ROWS + token_prefix(task_id))


def _may_write(grant: Grant, user: str, mutation: Mutation) -> bool:
    key = mutation.key
    if not _may_reach(grant, user, key):
        return False
    if not key.startswith(SYSTEM_PREFIX) or key.startswith(NAME_PREFIX):
        return user == grant.user or len(mutation.put) == VERSION_BYTES
    try:
        return not mutation.HasField("put") or key.startswith(ROWS) or _is_valid_row(grant, key, mutation.put)
    except (DecodeError, TaskNotFound):
        return False


def _is_valid_row(grant: Grant, key: str, value: bytes) -> bool:
    if key.startswith(OPEN):
        assignment = TaskAssignment.FromString(value)
        return assignment.task_id == grant.task_id and submission_digest(assignment) == grant.submission_digest
    prefix = token_prefix(grant.task_id)
    if key.startswith(DONE):
        return (summary := _DONE_VALUE.fullmatch(value)) is not None and summary[1].decode().startswith(prefix)
    head = JournalHead.FromString(value)
    if head.caller_id:
        task_partition(head.caller_id)
    # The dispatcher adds to these numbers when it seals the journal.
    numbers = (head.submitted_unix_ms, head.run_unix_ms, head.finished_unix_ms, head.bytes)
    return (
        head.state in (TASK_STATE_UNSPECIFIED, TASK_STATE_SUCCEEDED)
        and all(0 <= number < 10**13 for number in numbers)
        and re.fullmatch(rf"{prefix}[0-9a-f]{{16}}", head.token) is not None
    )
