"""List the newest tasks of several owners that match some filters. Pure.

The tasks in memory and each index of each home are *sources*, which are merged by sequence number. A source is read
only once it may have the next task, so a short listing reads few rows, however many users there are.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import ListTasksRequest, ListTasksResponse, Task, TaskInfo, TaskState
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.features.tasks import model, views
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store import indexes, sequences
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.indexes import INDEXED_STATES, Index
from worker_agent.tasks.owner.store.live import LiveTask

SLICE_BYTES = 256 << 10
"""A listing yields after this much, counting `STEP_BYTES` for each step besides the size of its row."""
STEP_BYTES = 4096
_SEQUENCE_MAX = 1 << 55
_STATE_OF_PHASE: dict[Phase | None, TaskState.ValueType] = {
    Phase.RUNNING: lifecycle.RUNNING,
    Phase.TAKEN: lifecycle.TAKEN,
}


class _Candidate(NamedTuple):
    sequence: int
    task_id: str
    owner: Owner
    home: Home


class _Filter:
    """The filters of a request, and the limits of its caller."""

    def __init__(self, request: ListTasksRequest, scope: Scope) -> None:
        check_queue(request.queue)
        check_period(request.since_unix_ms, request.until_unix_ms)
        self._request = request
        self._scope = scope
        self.user = request.user or scope.user
        self.states = set(request.states) or set(TaskState.values()) - {lifecycle.FORWARDED}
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
        return (
            task.state in self.states
            and self._matches_place(task.pool, model.CLASSES[task.priority].queue)
            and self._matches_names(task.user, task.name, pipeline=task.pipeline.definition.name)
        )

    def _matches_place(self, pool: str, queue: str) -> bool:
        return self._request.pool in ("", pool) and self._request.queue in ("", queue)

    def _matches_names(self, user: str, name: str, *, pipeline: str) -> bool:
        is_wanted = self.user in (None, user) and self._request.name in ("", name, pipeline)
        return is_wanted and self._scope.covers(user, pipeline or name)


class _Head(NamedTuple):
    """A source in the merge's heap."""

    negated_sequence: int
    order: int
    candidate: _Candidate | None
    """None if the source has not been read yet. The sequence number is then an upper bound."""
    rest: Iterator[_Candidate]


class _Merge:
    """Merges sources, newest first."""

    def __init__(self) -> None:
        self._heap: list[_Head] = []
        self._orders = itertools.count()

    @property
    def has_more(self) -> bool:
        return bool(self._heap)

    def add(self, source: Iterator[_Candidate], sequence_max: int) -> None:
        self._push(sequence_max, None, source)

    def step(self) -> _Candidate | None:
        """Read one more candidate, and return the newest. Return None if this step has only opened a source."""
        head = heapq.heappop(self._heap)
        following = next(head.rest, None)
        if following is not None:
            self._push(following.sequence, following, head.rest)
        return head.candidate

    def _push(self, sequence: int, candidate: _Candidate | None, rest: Iterator[_Candidate]) -> None:
        head = _Head(negated_sequence=-sequence, order=next(self._orders), candidate=candidate, rest=rest)
        heapq.heappush(self._heap, head)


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
    merge = _Merge()
    merge.add(iter(_newest_in_memory(owners, wanted, limit + 1)), wanted.last_sequence)
    for owner in owners:
        _add_indexes(merge, owner, wanted)
        yield

    found: dict[str, TaskInfo] = {}  # By id, because a task that leaves memory meanwhile is in two sources.
    searched = 0
    spent_bytes = 0
    while merge.has_more and len(found) <= limit and searched <= model.LIST_TASKS_MAX + limit:
        candidate = merge.step()
        row = candidate.owner.table.row(candidate.home, candidate.task_id) if candidate else None
        if candidate and row:
            searched += 1
            spent_bytes += row.ByteSize()
            task = candidate.owner.queries.explain(row)
            if wanted.matches_task(task):
                found[task.id] = views.for_list(views.publish(task))
        spent_bytes += STEP_BYTES
        if spent_bytes >= SLICE_BYTES:
            spent_bytes = 0
            yield
    page.tasks.extend(list(found.values())[:limit])
    page.is_truncated = len(found) > limit or merge.has_more


def _newest_in_memory(owners: list[Owner], wanted: _Filter, count: int) -> list[_Candidate]:
    if wanted.states <= model.FINAL_STATES:
        return []
    candidates = [
        _Candidate(sequence=entry.sequence, task_id=entry.id, owner=owner, home=entry.home)
        for owner in owners
        for entry in owner.table.entries.values()
        if wanted.matches_entry(entry)
    ]
    return heapq.nlargest(count, candidates, key=lambda each: each.sequence)


def _add_indexes(merge: _Merge, owner: Owner, wanted: _Filter) -> None:
    wanted_indexes = [index for index, states in INDEXED_STATES.items() if states & wanted.states]
    for home in owner.homes.select(wanted.user):
        newest = wanted.last_sequence
        if home.newest_sequence is not None:
            newest = min(newest, home.newest_sequence)
        if newest < wanted.first_sequence:
            continue
        for index in wanted_indexes:
            if indexes.may_have_tasks(home, index):
                merge.add(_read_index(owner, home, index=index, wanted=wanted), newest)


def _read_index(owner: Owner, home: Home, *, index: Index, wanted: _Filter) -> Iterator[_Candidate]:
    for entry in indexes.newest_first(home, index, first=wanted.first_sequence, last=wanted.last_sequence):
        yield _Candidate(sequence=entry.sequence, task_id=entry.task_id, owner=owner, home=home)
