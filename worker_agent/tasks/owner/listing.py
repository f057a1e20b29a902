"""List the newest tasks or open questions of several owners that match some filters. No I/O.

The tasks in memory and each index of each shard are *sources*, which are merged by sequence number. So a short listing
reads few rows, however many users there are. A listing for one user reads the indexes of that tenant instead.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import (
    ListQuestionsRequest,
    ListQuestionsResponse,
    ListTasksRequest,
    ListTasksResponse,
    OpenQuestion,
    Task,
    TaskInfo,
    TaskState,
)
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import key_hash
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.questions import check_question_limit
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner import lifecycle, questions, views
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store import indexes, sequences
from worker_agent.tasks.owner.store.indexes import INDEXED_STATES, Index
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.question_index import ASKS_STAFF, ASKS_USER
from worker_agent.tasks.owner.store.rows import INDEX, PAGE_BYTES, token_of
from worker_agent.tasks.owner.store.tenant import Tenant

SLICE_BYTES = 256 << 10
"""How many bytes a listing reads between yields. Each task counts as its row's size plus `STEP_BYTES`."""
STEP_BYTES = 4096
_SEQUENCE_MAX = 1 << 55
_BY_SEQUENCE = attrgetter("sequence")
_STATE_OF_PHASE: dict[Phase | None, TaskState.ValueType] = {
    Phase.RUNNING: lifecycle.RUNNING,
    Phase.TAKEN: lifecycle.TAKEN,
}


class _Candidate(NamedTuple):
    sequence: int
    owner: Owner
    tenant_name: str
    token: str


class _Filter:
    """Matches tasks against the filters of a list request and the access scope of its caller."""

    def __init__(self, request: ListTasksRequest, scope: Scope) -> None:
        check_queue(request.queue)
        check_period(request.since_unix_ms, request.until_unix_ms)
        self._request = request
        self._scope = scope
        self.user = request.user or scope.user
        self.states = set(request.states) or set(TaskState.values()) - {lifecycle.FORWARDED}
        self.indexes = [index for index, states in INDEXED_STATES.items() if states & self.states]
        if request.only_dead_letters:
            self.states &= INDEXED_STATES[Index.FAILED]
            self.indexes = [Index.FAILED]
        self.first_sequence = min(sequences.PER_MS * request.since_unix_ms, _SEQUENCE_MAX)
        self.last_sequence = _SEQUENCE_MAX
        if request.until_unix_ms:
            self.last_sequence = min(sequences.PER_MS * (request.until_unix_ms + 1) - 1, _SEQUENCE_MAX)

    def matches_entry(self, entry: LiveTask) -> bool:
        return (
            _shown_state(entry) in self.states
            and self.first_sequence <= entry.sequence <= self.last_sequence
            and self._matches_place(entry.pool, entry.queue)
            and self._matches_names(entry.user, entry.name, pipeline=entry.stage.partition("/")[0])
        )

    def matches_task(self, task: Task) -> bool:
        return task.state in self.states and self._matches_place(task.pool, model.CLASSES[task.priority].queue)

    def matches_names(self, task: Task) -> bool:
        return self._matches_names(task.user, task.name, pipeline=task.pipeline.definition.name)

    def _matches_place(self, pool: str, queue: str) -> bool:
        return self._request.pool in ("", pool) and self._request.queue in ("", queue)

    def _matches_names(self, user: str, name: str, *, pipeline: str) -> bool:
        is_wanted = self.user in (None, user) and self._request.name in ("", name, pipeline)
        return is_wanted and self._scope.covers(user, pipeline or name)


def _shown_state(entry: LiveTask) -> TaskState.ValueType:
    if entry.attempt and entry.attempt.is_paused:
        return lifecycle.WAITING
    return _STATE_OF_PHASE.get(entry.phase, lifecycle.WAITING)


def check_queue(queue: str) -> None:
    """Raise InvalidRequest unless a filter is empty or names a queue."""
    if queue and queue not in model.QUEUES:
        raise InvalidRequest(f"unknown queue {queue!r}; use one of {', '.join(model.QUEUES)}")


def list_tasks(
    owners: list[Owner], request: ListTasksRequest, *, scope: Scope, page: ListTasksResponse
) -> Iterator[None]:
    """Add summaries of the newest matching tasks to a page. Yields between bounded pieces of work.

    Of the tasks that are not in memory, only the newest `LIST_TASKS_MAX` of the period are searched.

    Raises:
        InvalidRequest: The limit or a filter is invalid.
    """
    limit = request.limit or model.LIST_TASKS_DEFAULT
    if limit > model.LIST_TASKS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {model.LIST_TASKS_MAX}")
    wanted = _Filter(request, scope)
    sources: list[Iterable[_Candidate]] = [_newest_in_memory(owners, wanted, limit + 1)]
    for owner in owners:  # Without yielding, so that a task that is leaving memory is in one of the sources.
        sources += _index_sources(owner, wanted)

    found: dict[str, TaskInfo] = {}  # By id, because a task that moves meanwhile is in two sources.
    spent_bytes = 0
    for searched, candidate in enumerate(heapq.merge(*sources, key=_BY_SEQUENCE, reverse=True)):
        if len(found) > limit or searched > model.LIST_TASKS_MAX + limit:
            page.is_truncated = True
            break
        row = _read_row(candidate)
        # Only a task with a wanted name is worth loading its tenant, which also tells whether it is being erased.
        if row and wanted.matches_names(row.task) and candidate.owner.tenants.find(candidate.tenant_name):
            task = candidate.owner.queries.explain(row)
            if wanted.matches_task(task):
                found[task.id] = views.for_list(views.publish(task))
        spent_bytes += STEP_BYTES + (row.ByteSize() if row else 0)
        if spent_bytes >= SLICE_BYTES:
            spent_bytes = 0
            yield
    page.tasks.extend(list(found.values())[:limit])
    page.is_truncated |= len(found) > limit


def list_questions(
    owners: list[Owner], request: ListQuestionsRequest, *, scope: Scope, sender: str, page: ListQuestionsResponse
) -> Iterator[None]:
    """Add the open questions of the newest tasks that `sender` may answer to a page. Works like `list_tasks`."""
    limit = request.limit or model.LIST_TASKS_DEFAULT
    check_question_limit(limit)
    wanted = _Filter(ListTasksRequest(name=request.name, user=request.user), scope)
    prefixes = [ASKS_STAFF] if request.staff_only else [ASKS_STAFF, ASKS_USER]
    sources = [source for owner in owners for prefix in prefixes for source in _asking(owner, prefix, wanted)]

    found: dict[str, OpenQuestion] = {}  # By id, because a task can be in two sources.
    found_bytes = 0
    spent_bytes = 0
    for searched, candidate in enumerate(heapq.merge(*sources, key=_BY_SEQUENCE, reverse=True)):
        if len(found) > limit or searched > model.LIST_TASKS_MAX or found_bytes > PAGE_BYTES:
            page.is_truncated = True
            break
        row = _read_row(candidate)
        if row and wanted.matches_names(row.task) and (tenant := candidate.owner.tenants.find(candidate.tenant_name)):
            for question in candidate.owner.queries.describe_questions(tenant, row.task, row.task.id):
                if questions.may_answer(question, sender) and (question.is_for_staff or not request.staff_only):
                    found[question.id] = question
                    found_bytes += question.ByteSize()
        spent_bytes += STEP_BYTES + (row.ByteSize() if row else 0)
        if spent_bytes >= SLICE_BYTES:
            spent_bytes = 0
            yield
    page.questions.extend(list(found.values())[:limit])
    page.is_truncated |= len(found) > limit


def _asking(owner: Owner, prefix: str, wanted: _Filter) -> list[Iterable[_Candidate]]:
    """Return the sources of one index of questions."""
    if wanted.user:
        tenant = _find_tenant(owner, wanted.user)
        return [_read_tenant(owner, tenant, prefix=prefix, wanted=wanted)] if tenant else []
    return _shard_sources(owner, (prefix,), wanted)


def _read_row(candidate: _Candidate) -> TaskRow | None:
    tenant = candidate.owner.tenants.peek(candidate.tenant_name)
    return candidate.owner.table.row(tenant, tenant.task_id(candidate.token)) if tenant else None


def _newest_in_memory(owners: list[Owner], wanted: _Filter, count: int) -> list[_Candidate]:
    if wanted.states <= model.FINAL_STATES:
        return []
    candidates = [
        _Candidate(sequence=entry.sequence, owner=owner, tenant_name=entry.tenant.name, token=token_of(entry.id))
        for owner in owners
        for entry in owner.table.entries.values()
        if wanted.matches_entry(entry)
    ]
    return heapq.nlargest(count, candidates, key=_BY_SEQUENCE)


def _index_sources(owner: Owner, wanted: _Filter) -> list[Iterable[_Candidate]]:
    if not wanted.user:
        return _shard_sources(owner, tuple(map(indexes.prefix_of, wanted.indexes)), wanted)
    tenant = _find_tenant(owner, wanted.user)
    if tenant is None:
        return []
    used = [index for index in wanted.indexes if indexes.may_have_tasks(tenant, index)]
    return [_read_tenant(owner, tenant, prefix=indexes.prefix_of(index), wanted=wanted) for index in used]


def _shard_sources(owner: Owner, prefixes: tuple[str, ...], wanted: _Filter) -> list[Iterable[_Candidate]]:
    unsaved = [_candidate(owner, each) for each in owner.tenants.unsaved_keys(INDEX) if each.key.startswith(prefixes)]
    unsaved = [each for each in unsaved if wanted.first_sequence <= each.sequence <= wanted.last_sequence]
    unsaved.sort(key=_BY_SEQUENCE, reverse=True)
    return [unsaved, *(_read_shard(owner, prefix, wanted) for prefix in prefixes)]


def _find_tenant(owner: Owner, user: str) -> Tenant | None:
    is_here = owner.first_hash <= key_hash(user) <= owner.last_hash
    return owner.tenants.find(user) if is_here else None


def _read_tenant(owner: Owner, tenant: Tenant, *, prefix: str, wanted: _Filter) -> Iterator[_Candidate]:
    for entry in indexes.newest_first(tenant, prefix, first=wanted.first_sequence, last=wanted.last_sequence):
        yield _Candidate(sequence=entry.sequence, owner=owner, tenant_name=tenant.name, token=token_of(entry.task_id))


def _read_shard(owner: Owner, prefix: str, wanted: _Filter) -> Iterator[_Candidate]:
    end = IndexedKey(f"{prefix}{wanted.last_sequence + 1:014x}", "")
    for entry in owner.tenants.walk(prefix, after=end, is_reversed=True):
        candidate = _candidate(owner, entry)
        if candidate.sequence < wanted.first_sequence:
            return
        yield candidate


def _candidate(owner: Owner, entry: IndexedKey) -> _Candidate:
    token = entry.key.rpartition("/")[2]
    return _Candidate(sequence=indexes.sequence_of(entry.key), owner=owner, tenant_name=entry.user, token=token)
