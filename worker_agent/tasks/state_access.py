"""What a grant allows in shards: its user's state and schedules, its own task's rows, and cache versions. Pure.

The dispatcher and the collector act on journal rows with their own authority, so the rows that an instance writes must
be well-formed and about its own task.
"""

from __future__ import annotations

import re

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.keys_pb2 import Grant
from coordinator.api.v1.schedule_pb2 import Outbox, ScheduleDefinition
from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import TASK_STATE_SUCCEEDED, TASK_STATE_TAKEN, TASK_STATE_UNSPECIFIED
from coordinator.common.model.errors import Forbidden, InvalidSchedule, TaskNotFound
from coordinator.common.model.keys import GENERATION_KEY, SYSTEM_PREFIX, TIMER_PREFIX
from coordinator.features.auth.keys.grants import Grants, pool_of_grant, submission_digest
from coordinator.features.blobs.reference import is_file_key
from coordinator.features.schedules.model import ARGUMENTS_BYTES_MAX, check_name
from coordinator.features.tasks.model import BATCH_TASKS_MAX, task_partition
from worker_agent.tasks.executor.cache_versions import VERSION_BYTES, is_version_row
from worker_agent.tasks.journal.layout import DONE, HEAD, OPEN, ROWS, Address, token_prefix
from worker_agent.tasks.timers.layout import DEFINITION, OUTBOX

Request = ReadRequest | ScanRequest | WriteRequest

_DONE_KEY = re.compile(rf"{DONE}[0-9]{{14}}/(.+)", re.DOTALL)
_DONE_VALUE = re.compile(rb"([0-9a-f]{1,64}) [0-9]{1,18}")


def check_access(grants: Grants, request: Request, instance_id: str) -> None:
    """Raise Forbidden unless an instance's request has a valid grant that covers all of it.

    A write is given the grant's generation, and its schedules and outbox rows the grant's pool, so that an instance
    cannot choose its own.
    """
    grant, user = grants.verify(request.grant, instance_id), request.user
    match request:
        case ReadRequest():
            is_allowed = all(_may_read(grant, user, key) for key in request.keys or [""])
        case ScanRequest() if request.prefix == DEFINITION:
            is_allowed = user == grant.user
        case ScanRequest() if request.include_hidden:
            is_allowed = request.prefix.startswith(ROWS) and _may_reach(grant, user, request.prefix)
        case ScanRequest():
            is_allowed = user == grant.user
        case WriteRequest():
            request.generation = grant.generation
            is_allowed = not request.sweeps_logs and all(_may_write(grant, user, each) for each in request.mutations)
    if not is_allowed:
        raise Forbidden(
            f"the grant for task {grant.task_id} does not cover this request for user {user[:64]!r}; "
            "an instance may only use that task's journal and its user's state"
        )


def _may_read(grant: Grant, user: str, key: str) -> bool:
    return user == grant.user if key == GENERATION_KEY else _may_reach(grant, user, key)


def _may_reach(grant: Grant, user: str, key: str) -> bool:
    if is_file_key(key):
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
    if key.startswith(TIMER_PREFIX):
        return _may_set_timer(grant, user, mutation)
    if not _may_reach(grant, user, key):
        return user == grant.user != "" and _takes_message(grant, mutation)
    if not key.startswith(SYSTEM_PREFIX) or is_file_key(key):
        return user == grant.user or len(mutation.put) == VERSION_BYTES
    try:
        return not mutation.HasField("put") or key.startswith(ROWS) or _is_valid_row(grant, key, mutation.put)
    except (DecodeError, TaskNotFound):
        return False


def _takes_message(grant: Grant, mutation: Mutation) -> bool:
    """Return whether a write only creates a row of `taken_rows`, for a task in the grant's own partition."""
    key, done = mutation.key, _DONE_KEY.fullmatch(mutation.key)
    is_new = mutation.HasField("put") and mutation.HasField("expected_version") and not mutation.expected_version
    try:
        if not is_new or not (done or key.startswith(HEAD)):
            return False
        if task_partition(done[1] if done else key.removeprefix(HEAD)) != task_partition(grant.task_id):
            return False
        if done:
            return _is_valid_row(grant, key, mutation.put)
        head = JournalHead.FromString(mutation.put)
    except (DecodeError, TaskNotFound):
        return False
    bare = JournalHead(token=head.token, finished_unix_ms=head.finished_unix_ms)
    is_valid = _is_valid_row(grant, key, bare.SerializeToString())
    bare.state, bare.taker_id = TASK_STATE_TAKEN, grant.task_id
    return is_valid and head == bare


def _may_set_timer(grant: Grant, user: str, mutation: Mutation) -> bool:
    """The shard's primary checks the rest of these rows before it acts on them."""
    key = mutation.key
    try:
        if key.startswith(DEFINITION) and user == grant.user:
            check_name(key.removeprefix(DEFINITION))
            if mutation.delete or len(mutation.put) > 2 * ARGUMENTS_BYTES_MAX:
                return mutation.delete
            definition = ScheduleDefinition.FromString(mutation.put)
            _set_pool(grant, mutation, definition)
            return definition.priority_max == grant.priority_max
        if key.startswith(OUTBOX + token_prefix(grant.task_id)) and user == Address.of(grant.task_id, grant.user).owner:
            row = Outbox.FromString(mutation.put)
            _set_pool(grant, mutation, row)
            is_own = (row.parent_id, row.priority_max) == (grant.task_id, grant.priority_max)
            return is_own and len(row.children) <= BATCH_TASKS_MAX
    except (DecodeError, InvalidSchedule):
        pass
    return False


def _set_pool(grant: Grant, mutation: Mutation, row: ScheduleDefinition | Outbox) -> None:
    if mutation.HasField("put"):
        row.instance_pool = pool_of_grant(grant)
        mutation.put = row.SerializeToString()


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
        and not head.taker_id
        and all(0 <= number < 10**13 for number in numbers)
        and re.fullmatch(rf"{prefix}[0-9a-f]{{16}}", head.token) is not None
    )
