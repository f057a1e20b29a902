"""List and restart resident programs for operators. Pure. A resident is listed from its first start on."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple, get_args

from coordinator.api.v1.resident_pb2 import ResidentInfo, ResidentRow
from coordinator.api.v1.task_pb2 import ListResidentsRequest, ListResidentsResponse
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.features.tasks.model import LIST_RESIDENTS_MAX, LIST_TASKS_DEFAULT, RESIDENT_CURSOR_SEPARATOR
from worker_agent.runtime.requests import ResidentState
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.obstacles import ended_attempts
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.reading.reasons import SUSPENDED_REASON
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import RESIDENT

HOMES_PER_SLICE = 50
ERROR_CHARS_MAX = 500
"""A page must fit into one message. The log has the rest."""
_REPORTED_STATES = get_args(ResidentState)


class _OwnedHome(NamedTuple):
    name: str
    home: Home
    owner: Owner


def list_residents(owners: list[Owner], request: ListResidentsRequest, page: ListResidentsResponse) -> Iterator[None]:
    """Fill a page, with one resident beyond its limit if there are more. Yields between bounded pieces of work."""
    limit = request.limit or LIST_TASKS_DEFAULT
    if limit > LIST_RESIDENTS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {LIST_RESIDENTS_MAX}")
    after_user, _, after_name = request.after.rpartition(RESIDENT_CURSOR_SEPARATOR)
    by_name = attrgetter("name")
    sources = []
    for owner in owners:
        homes = [
            _OwnedHome(each.name, each, owner) for each in owner.homes.select(request.user) if each.may_have_residents
        ]
        sources.append(sorted(homes, key=by_name))
        yield
    for count, (user, home, owner) in enumerate(heapq.merge(*sources, key=by_name), 1):
        if user < after_user or home.generation.is_erasing:
            continue
        rows = home.scan(RESIDENT)
        home.may_have_residents = bool(rows)
        for stored in rows:
            name = stored.key.removeprefix(RESIDENT)
            if request.name in ("", name) and (user, name) > (after_user, after_name):
                page.residents.append(_describe(owner, home, name=name, row=ResidentRow.FromString(stored.value)))
                if len(page.residents) > limit:
                    return
        if count % HOMES_PER_SLICE == 0:
            yield


def _describe(owner: Owner, home: Home, *, name: str, row: ResidentRow) -> ResidentInfo:
    info = ResidentInfo(
        user=home.user,
        name=name,
        task_id=row.task_id,
        tokens=row.tokens,
        cost_usd=row.cost_usd,
        error=row.error[:ERROR_CHARS_MAX],
        wake_unix_ms=row.wake_unix_ms,
    )
    resident = owner.residents.find(home, name)
    if resident:
        _add_task(info, owner, resident.entry)
    elif home.is_suspended:
        info.state = "held"
        info.reason = SUSPENDED_REASON
    else:
        info.state = "backing off" if row.failures else "asleep"
    return info


def _add_task(info: ResidentInfo, owner: Owner, entry: LiveTask) -> None:
    """Add what a resident's unfinished task says of it."""
    task = owner.table.row_of(entry).task
    last_ended = ended_attempts(task)[-1]
    info.reason = owner.reasons.waiting_reason(task)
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
    elif entry.phase is Phase.DELAYED and not (last_ended.is_over_quota or entry.home.is_suspended):
        info.state = "backing off"
        info.error = last_ended.error[:ERROR_CHARS_MAX]
        info.reason = ""
        info.wake_unix_ms = task.due_unix_ms
    else:
        info.state = "held"


def restart(owner: Owner, home: Home, name: str) -> None:
    """Restart a resident. Raises Refused if it has never run, is no longer declared, or its user is suspended."""
    subject = f"resident {name[:100]!r} of user {home.user[:100]!r}"
    if not owner.residents.declared_memory_mb(name):
        raise Refused(
            RefusalReason.NOT_FOUND, f"the app has no resident {name[:100]!r}; see `clusterctl residents list`"
        )
    if home.generation.is_erasing or home.get(RESIDENT + name) is None:
        raise Refused(RefusalReason.NOT_FOUND, f"{subject} has never run; see `clusterctl residents list`")
    if home.is_suspended:
        raise Refused(RefusalReason.PRECONDITION, f"cannot restart {subject}: {SUSPENDED_REASON}")
    owner.residents.restart(home, name)
