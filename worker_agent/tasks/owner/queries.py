"""Describe and list tasks. Pure. Results may include changes that are not durable, so callers delay their replies."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import TaskStatus
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import (
    JournalEntry,
    ListTasksRequest,
    ListTasksResponse,
    ReadJournalResponse,
    Task,
    TaskInfo,
    TaskQuestion,
    TaskState,
    TaskSubmission,
    WakeCondition,
)
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import InvalidRequest, TaskNotFound
from coordinator.common.model.scope import Scope
from coordinator.features.tasks import model, views
from coordinator.features.tasks.children import ENTRY_PREFIX, Child
from worker_agent.tasks.dispatcher.obstacles import cause_of
from worker_agent.tasks.dispatcher.queues import Phase
from worker_agent.tasks.owner import lifecycle, questions
from worker_agent.tasks.owner.rows import INDEX, LINES, OUTPUTS, PAGE_ROWS, RELATIVES, STEPS, Home, log_prefix

if TYPE_CHECKING:
    from worker_agent.tasks.owner.machine import Owner
    from worker_agent.tasks.owner.serial import LiveTask

LOGS = {"steps": STEPS, "outputs": OUTPUTS, "lines": LINES}
INDEXED_STATES = {
    "waiting": {lifecycle.WAITING, lifecycle.TAKEN},
    "done": {lifecycle.SUCCEEDED, lifecycle.CANCELLED, lifecycle.FORWARDED},
    "failed": {lifecycle.FAILED},
    "expired": {lifecycle.EXPIRED},
}
LIST_SLICE_BYTES = 256 << 10
"""A listing yields after this much, counting 4 KiB for each row besides its size."""
WAITS_LISTED = 5
RELATIVES_DEPTH_MAX = 3
"""A caller learns of the outages and pauses of descendants down to this level."""
SUSPENDED_REASON = "its user is suspended; see `clusterctl users resume`"
_NEWEST = 1 << 55
_AWAITS_PROVIDER = "it waits for a provider, and is retried for up to an hour"

Candidate = tuple[int, Home, str]
"""A task's sequence, home and id."""


def covers(scope: Scope, task: Task) -> bool:
    """Return whether a caller may know of a task."""
    return scope.covers(task.user, task.pipeline.definition.name or task.name)


def result_of(home: Home, task: Task) -> str:
    """Return a task's result. A taken message has the result of the task that took it."""
    taker = home.owner.row(home, task.taker_id) if task.taker_id and task.state == lifecycle.SUCCEEDED else None
    return taker.task.result if taker else task.result


def describe(home: Home, row: TaskRow, task_id: str) -> Task:
    """Return a task's full record, including why it is waiting, with `task_id` as its id."""
    task = _explain(home.owner, row)
    task.id, task.arguments = task_id, "" if task.next_task_id else home.arguments(row)
    if row.signal_ids:
        task.last_signal_id = row.signal_ids[-1]
    if task.taker_id:
        task.result = result_of(home, row.task)
    del task.questions[:]
    task.questions.extend(open_questions(home, row.task))
    return task


def open_questions(home: Home, task: Task) -> list[TaskQuestion]:
    """Return a task's unanswered questions to its user. A taken message has those of the task that took it."""
    taker = home.owner.row(home, task.taker_id) if task.state == lifecycle.TAKEN else None
    return questions.unanswered(taker.task if taker else task)


def _explain(owner: Owner, row: TaskRow) -> Task:
    task = Task()
    task.CopyFrom(row.task)
    if task.state not in model.FINAL_STATES:
        task.waiting_reason = waiting_reason(owner, task)
        if entry := owner.entries.get(task.id):
            task.pool = entry.pool
            if entry.attempt and entry.attempt.report.HasField("wait"):
                task.wait.CopyFrom(entry.attempt.report.wait)
    return task


def obstacle(owner: Owner, task: Task, depth: int = 0) -> str:
    """Describe the outage, pause or suspension that blocks a task, or return "". One cause always has one text."""
    if (home := owner.homes.get(task.user)) and home.is_suspended:
        return SUSPENDED_REASON
    entry = owner.entries.get(task.id)
    awaited = entry.attempt.awaited if entry and entry.attempt else task.wait.children
    for child_id in itertools.islice(awaited, WAITS_LISTED) if awaited and depth < RELATIVES_DEPTH_MAX else ():
        child = owner.row(owner.gate_of(task.id), child_id)  # Only the same user's.
        if child and (reason := obstacle(owner, child.task, depth + 1)):
            return f"it awaits task {child_id}: {reason}"
    if entry and entry.attempt and entry.attempt.report.provider_fault:
        return f"{_AWAITS_PROVIDER}{model.CAUSE}{entry.attempt.report.provider_fault}"
    if entry is None or entry.attempt:
        return ""
    if entry.line and (head := entry.line.head) is not entry and (cause := _provider_fault(owner, head)):
        return f"task {head.id} of the same user must finish first, and waits for a provider{model.CAUSE}{cause}"
    if task.outage_unix_ms and (entry.phase is not Phase.READY or owner.dispatcher.pool(entry.pool).usable_offers()):
        return f"{_AWAITS_PROVIDER}{model.CAUSE}{cause_of(task)}"
    if task.pauses and entry.is_suspended:
        return f"it is paused until the app's code can replay it{model.CAUSE}{cause_of(task)}"
    return ""


def _provider_fault(owner: Owner, entry: LiveTask) -> str:
    """Return why a task waits for a provider, between two attempts or within one, or ""."""
    if entry.attempt and entry.attempt.report.provider_fault:
        return entry.attempt.report.provider_fault
    return cause_of(owner.row_of(entry).task) if entry.is_in_outage else ""


def waiting_reason(owner: Owner, task: Task) -> str:
    """Explain why an unfinished task is not making progress, or return "" if it is."""
    if reason := obstacle(owner, task):
        return reason
    entry = owner.entries.get(task.id)
    if entry and (attempt := entry.attempt):
        if attempt.report.wait.until_unix_ms and not entry.memory_mb:
            return _describe_wait(attempt.report.wait)
        if attempt.awaited:
            return _describe_wait(WakeCondition(children=attempt.awaited))
        return (
            "" if attempt.instance.wake else f"instance {attempt.instance.id} is disconnected; its lease has not ended"
        )
    if task.state == lifecycle.TAKEN:
        return f"task {task.taker_id} has taken it into its turn"
    if task.HasField("wait"):
        return _describe_wait(task.wait)
    if entry is None or entry.phase is Phase.DELAYED:
        due = f"the next attempt is due in {max(0, task.due_unix_ms - owner.clock.wall_ms()) / 1000:.1f} s"
        return f"throttled by a quota; {due}" if task.attempts and task.attempts[-1].is_over_quota else due
    if entry.phase is Phase.SERIAL and entry.line:
        return f"task {entry.line.head.id} of the same user must finish first"
    if entry.phase is Phase.WAKING and (resident := entry.home.residents.get(entry.resident)):
        reason = waiting_reason(owner, owner.row_of(resident.entry).task) or "it is starting"
        return f"it waits for resident {entry.resident}: {reason}"
    if entry.phase is Phase.STALLED:
        return "its shard does not confirm writes; see `clusterctl status`"
    if entry.phase is Phase.THROTTLED:
        if entry.next_stage and owner.dispatcher.is_user_backed_up(entry):
            return "back pressure: the next stage has a long line of this user's items"
        return "throttled with the user's other tasks of this kind; see `clusterctl quota show USER`"
    return owner.dispatcher.pool(entry.pool).waiting_reason(entry)


def _describe_wait(wait: WakeCondition) -> str:
    until = datetime.fromtimestamp(wait.until_unix_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    parts = []
    if wait.signals:
        parts.append(f"it waits for signal {_some(map(repr, wait.signals), 5)} until {until}")
    elif wait.until_unix_ms:
        parts.append(f"it sleeps until {until}")
    if wait.children:
        parts.append(f"it awaits the result of task {_some(wait.children, 1)}")
    return ", and ".join(parts)


def _some(names: Iterable[str], count: int) -> str:
    names = list(names)
    return " or ".join(names[:count]) + (f" and {len(names) - count} more" if len(names) > count else "")


def status_of(owner: Owner, task_id: str) -> TaskStatus:
    """Return a task's state, and the ids of the tasks that it waits for."""
    try:
        home, row = owner.find(task_id)
    except TaskNotFound:
        return TaskStatus(id=task_id)
    task, entry = row.task, owner.entries.get(task_id)
    status = TaskStatus(id=task_id, name=task.name, state=owner.current(home, row).task.state, parent_id=task.parent_id)
    if task.next_task_id:
        status.waits_for.append(task.next_task_id)
    elif task.state == lifecycle.TAKEN or (entry and entry.phase is Phase.SERIAL):
        status.waits_for.append(task.taker_id or (entry.line.head.id if entry and entry.line else ""))
        status.is_in_line = True
    elif (
        awaited := entry.attempt.awaited if entry and entry.attempt else task.wait.children
    ) and not task.cancel_requested:
        status.waits_for.extend(awaited)
        status.attempt = task.attempts[-1].number
    return status


def children_of(home: Home, row: TaskRow, after: str) -> list[tuple[str, bool]]:
    """Return a page of the ids of a task's relatives, each with whether it is a child that is not detached."""
    prefix = log_prefix(row) + RELATIVES
    page = home.scan(prefix, prefix + after) if row.has_relatives else []
    return [(key.removeprefix(prefix), kind == b"child") for key, kind in page]


def read_journal(home: Home, row: TaskRow, log: str, after: int) -> ReadJournalResponse:
    """Return a page of one of a task's logs. Raises InvalidRequest."""
    if log not in LOGS:
        raise InvalidRequest(f"unknown journal log {log[:100]!r}; use {', '.join(LOGS)}")
    if (entry := home.owner.entries.get(row.task.id)) and entry.attempt and entry.attempt.has_unsaved_entries:
        entry.attempt.save()
    task, secret = row.task, home.owner.context.grants.keys().task_id_key
    response = ReadJournalResponse(count={"steps": row.steps, "outputs": task.outputs, "lines": row.lines}[log])
    for index, stored in enumerate(home.read_log(row, LOGS[log], after), after + 1):
        each = JournalEntry()
        with suppress(DecodeError):  # An instance can write anything into its journal.
            each = JournalEntry.FromString(stored)
        each.index, each.child_id = index, ""
        if each.name.startswith(ENTRY_PREFIX) and (child := Child.of(each)):
            key = f"{task.id}.{task.submitted_unix_ms}/{child.key}"
            submission = TaskSubmission(name=child.name, user=child.user, parent_id=task.id, idempotency_key=key)
            each.child_id = model.new_task_id(submission, secret)
        response.entries.append(each)
    return response


def check_queue(queue: str) -> None:
    """Raise InvalidRequest unless a filter is empty or names a queue."""
    if queue and queue not in model.QUEUES:
        raise InvalidRequest(f"unknown queue {queue!r}; use one of {', '.join(model.QUEUES)}")


def has_tasks(home: Home, kind: str) -> bool:
    """Return False if one of a home's indexes is known to be empty."""
    states = ("delayed", "waiting", "taken") if kind == "waiting" else (kind,)
    return not home.generation.is_erasing and (
        kind == "done" or any(key.split(" ")[2] in states for key in home.totals.counts)
    )


def indexed_rows(home: Home, kind: str, after: str) -> tuple[list[TaskRow], str]:
    """Return a page of the tasks in an index, oldest first, and where the next page starts or ""."""
    keys = [key for key, _ in home.scan(f"{INDEX}{kind}/", after)]
    rows = (home.owner.row(home, f"{home.hash:016x}-{key.rpartition('/')[2]}") for key in keys)
    return list(filter(None, rows)), keys[-1] if len(keys) == PAGE_ROWS else ""


def list_tasks(owners: list[Owner], request: ListTasksRequest, scope: Scope, page: ListTasksResponse) -> Iterator[None]:
    """Add summaries of the newest matching tasks to a page. Yields between bounded pieces of work.

    Of the tasks that are not in memory, only the newest `LIST_TASKS_MAX` of the period are searched.

    Raises:
        InvalidRequest: The limit or a filter is invalid.
    """
    limit = request.limit or model.LIST_TASKS_DEFAULT
    if limit > model.LIST_TASKS_MAX:
        raise InvalidRequest(f"limit {limit} is too large; use at most {model.LIST_TASKS_MAX}")
    check_queue(request.queue)
    check_period(since_ms := request.since_unix_ms, until_ms := request.until_unix_ms)
    states, user = set(request.states) or set(TaskState.values()) - {lifecycle.FORWARDED}, request.user or scope.user
    first, last = min(1000 * since_ms, _NEWEST), min(1000 * until_ms + 999, _NEWEST) if until_ms else _NEWEST

    def matches(pool: str, queue: str, name: str, pipeline: str, owner_user: str) -> bool:
        is_named = request.name in ("", name, pipeline) and scope.covers(owner_user, pipeline or name)
        return is_named and request.pool in ("", pool) and request.queue in ("", queue) and user in (None, owner_user)

    live: list[Candidate] = []
    for entry in (each for owner in owners for each in owner.entries.values()) if states - model.FINAL_STATES else ():
        state = {Phase.RUNNING: lifecycle.RUNNING, Phase.TAKEN: lifecycle.TAKEN}.get(entry.phase, lifecycle.WAITING)  # type: ignore[arg-type]
        if state in states and first <= entry.sequence <= last:
            if matches(entry.pool, entry.queue, entry.name, entry.stage.partition("/")[0], entry.user):
                live.append((entry.sequence, entry.home, entry.id))
    # A k-way merge, newest first. Each heap item has a source's next candidate and its negated sequence, or None and an
    # upper bound if the source has not been read yet.
    ticks = itertools.count()
    heap: list[tuple[int, int, Candidate | None, Iterator[Candidate]]] = []
    heap.append((-last, next(ticks), None, iter(heapq.nlargest(limit + 1, live, key=lambda each: each[0]))))
    kinds = [kind for kind, indexed in INDEXED_STATES.items() if indexed & states]
    for owner in owners:
        for home in list(owner.homes.values()) if not user else filter(None, [owner.homes.get(user)]):
            newest = last if home.newest_sequence is None else min(home.newest_sequence, last)
            if newest >= first:
                heap += [
                    (-newest, next(ticks), None, _indexed(home, kind, first, last))
                    for kind in kinds
                    if has_tasks(home, kind)
                ]
        yield
    heapq.heapify(heap)
    found: dict[str, TaskInfo] = {}
    searched = spent_bytes = 0
    while heap and len(found) <= limit and searched <= model.LIST_TASKS_MAX + limit:
        _, _, candidate, source = heapq.heappop(heap)
        if (following := next(source, None)) is not None:
            heapq.heappush(heap, (-following[0], next(ticks), following, source))
        if candidate and (row := candidate[1].owner.row(candidate[1], candidate[2])):
            task, searched, spent_bytes = _explain(candidate[1].owner, row), searched + 1, spent_bytes + row.ByteSize()
            queue, pipeline = model.CLASSES[task.priority].queue, task.pipeline.definition.name
            if task.state in states and matches(task.pool, queue, task.name, pipeline, task.user):
                found[task.id] = views.for_list(views.publish(task))
        if (spent_bytes := spent_bytes + 4096) >= LIST_SLICE_BYTES:
            spent_bytes = 0
            yield
    page.tasks.extend(list(found.values())[:limit])
    page.is_truncated = len(found) > limit or bool(heap)


def _indexed(home: Home, kind: str, first: int, last: int) -> Iterator[Candidate]:
    """Yield the tasks of one index within a range of sequences, newest first."""
    if home.newest_sequence is None:
        keys = [key for each in INDEXED_STATES for key, _ in home.scan_back(f"{INDEX}{each}/", f"{INDEX}{each}/g", 1)]
        home.newest_sequence = max((int(key.split("/")[-2], 16) for key in keys), default=0)
    prefix, count = f"{INDEX}{kind}/", 2
    before = f"{prefix}{last + 1:014x}"
    while page := home.scan_back(prefix, before, count):
        for key, _ in page:
            _, sequence, token = key.rsplit("/", 2)
            if int(sequence, 16) < first:
                return
            yield int(sequence, 16), home, f"{home.hash:016x}-{token}"
        before, count = page[-1][0], min(4 * count, 128)
