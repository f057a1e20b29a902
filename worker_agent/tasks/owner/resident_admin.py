"""List and restart residents, and run commands on their files. No I/O. A resident is listed from its first start on."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple, get_args

from coordinator.api.v1.resident_pb2 import ResidentInfo, ResidentRow
from coordinator.api.v1.task_pb2 import ListResidentsRequest, ListResidentsResponse, RunResidentCommandRequest
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.common.model.keys import key_hash
from coordinator.fleet.tasks.model import LIST_RESIDENTS_MAX, LIST_TASKS_DEFAULT, RESIDENT_CURSOR_SEPARATOR
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.common.protocol.requests import ResidentState
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.obstacles import ended_attempts
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.reading.reasons import SUSPENDED
from worker_agent.tasks.owner.residents import has_command, is_nearly_full
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import RESIDENT
from worker_agent.tasks.owner.store.tenant import Tenant

TENANTS_PER_SLICE = 50
ERROR_CHARS_MAX = 500
"""The length to which a listed resident's error is cut, so that a page fits into one message. The log has the rest."""
COMMAND_REQUEST_BYTES_MAX = 64 << 10
_REPORTED_STATES = get_args(ResidentState)
_ORDER = attrgetter("user", "name")


class _Listed(NamedTuple):
    """A candidate for the list of residents. Its row has not been read yet, and may not exist."""

    user: str
    name: str
    owner: Owner


def list_residents(owners: list[Owner], request: ListResidentsRequest, page: ListResidentsResponse) -> Iterator[None]:
    """Fill a page, with one resident beyond its limit if there are more. Yields between bounded pieces of work."""
    limit = request.limit or LIST_TASKS_DEFAULT
    if limit > LIST_RESIDENTS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {LIST_RESIDENTS_MAX}")
    after_user, _, after_name = request.after.rpartition(RESIDENT_CURSOR_SEPARATOR)
    sources: list[Iterable[_Listed]] = []
    for owner in owners:
        if request.user:
            sources.append(_of_user(owner, request.user))
        else:
            sources += _of_shard(owner, name=request.name, from_user=after_user)
    previous = (after_user, after_name)
    for count, listed in enumerate(heapq.merge(*sources, key=_ORDER), 1):
        if _ORDER(listed) <= previous or request.name not in ("", listed.name):
            continue
        previous = _ORDER(listed)  # One that is being written is in two sources.
        tenant = listed.owner.tenants.find(listed.user)
        value = tenant.get(RESIDENT + listed.name) if tenant else None
        if tenant and value is not None:
            page.residents.append(_describe(listed.owner, tenant, name=listed.name, row=ResidentRow.FromString(value)))
            if len(page.residents) > limit:
                return
        if count % TENANTS_PER_SLICE == 0:
            yield


def _of_user(owner: Owner, user: str) -> list[_Listed]:
    tenant = owner.tenants.find(user)
    return [_listed(owner, IndexedKey(key, user)) for key in tenant.keys(RESIDENT)] if tenant else []


def _of_shard(owner: Owner, *, name: str, from_user: str) -> list[Iterable[_Listed]]:
    """Return a shard's residents as several iterables to merge, each sorted by user and name.

    The key index groups users by resident name, so there is one iterable per name, and one for pending writes.
    """
    unsaved = [_listed(owner, entry) for entry in owner.tenants.unsaved_keys(RESIDENT)]
    keys = [RESIDENT + name] if name else _distinct_keys(owner)
    return [sorted(unsaved, key=_ORDER), *(_with_key(owner, key, from_user) for key in keys)]


def _distinct_keys(owner: Owner) -> list[str]:
    keys = []
    entry = next(owner.tenants.walk(RESIDENT), None)
    while entry:
        keys.append(entry.key)
        entry = next(owner.tenants.walk(RESIDENT, after=IndexedKey(entry.key + "\0", "")), None)
    return keys


def _with_key(owner: Owner, key: str, from_user: str) -> Iterator[_Listed]:
    if from_user and owner.first_hash <= key_hash(from_user) <= owner.last_hash:  # The walk begins after this user.
        yield _listed(owner, IndexedKey(key, from_user))
    for entry in owner.tenants.walk(key, after=IndexedKey(key, from_user)):
        if entry.key != key:
            return
        yield _listed(owner, entry)


def _listed(owner: Owner, entry: IndexedKey) -> _Listed:
    return _Listed(user=entry.user, name=entry.key.removeprefix(RESIDENT), owner=owner)


def _describe(owner: Owner, tenant: Tenant, *, name: str, row: ResidentRow) -> ResidentInfo:
    info = ResidentInfo(
        user=tenant.user,
        name=name,
        task_id=row.task_id,
        tokens=row.tokens,
        cost_usd=row.cost_usd,
        error=row.error[:ERROR_CHARS_MAX],
        wake_unix_ms=row.wake_unix_ms,
    )
    resident = owner.residents.find(tenant, name)
    if resident:
        _add_task(info, owner, resident.entry)
        if has_command(row) and not info.reason:
            info.reason = "it runs an operator's command"
    elif tenant.is_suspended:
        info.state = "held"
        info.reason = SUSPENDED.text
    else:
        info.state = "backing off" if row.failures else "asleep"
    if row.HasField("size"):
        info.size.CopyFrom(row.size)
    if is_nearly_full(row.size) and not (info.reason or info.error):
        info.reason = "its files are near their limit"
    return info


def _add_task(info: ResidentInfo, owner: Owner, entry: LiveTask) -> None:
    """Fill in a resident's state, instance, memory and usage from its unfinished task."""
    task = owner.table.row_of(entry).task
    last_ended = ended_attempts(task)[-1]
    info.reason = owner.reasons.describe(task)
    if entry.attempt:
        report = entry.attempt.report.resident
        is_started = report.state in _REPORTED_STATES
        info.state = report.state if is_started else "starting"
        info.instance_id = entry.attempt.instance.id
        info.reserved_bytes = entry.memory_mb << 20
        info.memory_bytes = report.memory_bytes
        # The row counts an attempt only once it has ended.
        info.tokens += task.attempts[-1].tokens
        info.cost_usd += task.attempts[-1].cost_usd
    elif entry.phase is Phase.READY:
        info.state = "waiting for memory"
    elif entry.phase is Phase.DELAYED and not (last_ended.is_over_quota or entry.tenant.is_suspended):
        info.state = "backing off"
        info.error = last_ended.error[:ERROR_CHARS_MAX]
        info.reason = ""
        info.wake_unix_ms = task.due_unix_ms
    else:
        info.state = "held"


def restart(owner: Owner, tenant: Tenant, name: str) -> None:
    """Restart a resident. Raises Refused if it has never run, is no longer declared, or its user is suspended."""
    _check_can_start(owner, tenant, name)
    owner.residents.restart(tenant, name)


def run_command(owner: Owner, tenant: Tenant, request: RunResidentCommandRequest) -> str:
    """Have a resident's task run a command in place of the program, and return the task's id.

    Raises:
        InvalidRequest: The command is empty or too long.
        Refused: As for `restart`, or another command has not ended.
    """
    if not request.arguments or request.ByteSize() > COMMAND_REQUEST_BYTES_MAX:
        raise InvalidRequest(f"invalid command; pass a program and at most {COMMAND_REQUEST_BYTES_MAX} bytes in all")
    _check_can_start(owner, tenant, request.name)
    row = ResidentRow.FromString(tenant.get(RESIDENT + request.name) or b"")
    if request.request_id and request.request_id == row.command.request_id:
        return row.command.task_id
    if has_command(row) and owner.residents.find(tenant, request.name):
        raise Refused(
            RefusalReason.PRECONDITION,
            f"resident {request.name} has not finished another command; "
            f"wait for it, or end it with `clusterctl tasks cancel {row.task_id}`",
        )
    return owner.residents.run_command(tenant, request.name, request.arguments, request_id=request.request_id)


def _check_can_start(owner: Owner, tenant: Tenant, name: str) -> None:
    subject = f"resident {name[:100]!r} of user {tenant.user[:100]!r}"
    if not owner.residents.declared_memory_mb(name):
        raise Refused(
            RefusalReason.NOT_FOUND, f"the app has no resident {name[:100]!r}; see `clusterctl residents list`"
        )
    if tenant.generation.is_erasing or tenant.get(RESIDENT + name) is None:
        raise Refused(RefusalReason.NOT_FOUND, f"{subject} has never run; see `clusterctl residents list`")
    if tenant.is_suspended:
        raise Refused(RefusalReason.PRECONDITION, f"{subject} cannot run: {SUSPENDED.text}")
