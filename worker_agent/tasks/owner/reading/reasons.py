"""Explain why a task is not making progress. Pure.

An *obstacle* is a reason that a waiting caller is told without asking: an outage, a pause, a suspended user, or a wait
for the user's other model calls. One cause always has one text, so a subscriber can compare texts to see whether it has
news.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

from coordinator.api.v1.task_pb2 import Task, WakeCondition
from coordinator.fleet.tasks import differences
from coordinator.fleet.tasks.notices import NoticeKind, notice_text
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.obstacles import cause_of
from worker_agent.tasks.dispatcher.reasons import why_not_started
from worker_agent.tasks.dispatcher.wait_reason import WaitReason
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.store.live import LiveTask, OwnerAttempt, awaited_ids
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenants import Tenants

CHILDREN_EXAMINED = 5
RELATIVES_DEPTH_MAX = 3
"""How many levels of awaited descendants are searched for an outage or pause to report to a task's caller."""
SUSPENDED = WaitReason.of("its user is suspended", detail="see `clusterctl users resume`")
_AWAITS_PROVIDER = "it waits for a provider, and is retried for up to an hour"
_AWAITS_CALLS = WaitReason.caused(
    "waits for its user's other model calls", "they hold quota until they end, even after a stop"
)


class Obstacle(NamedTuple):
    """Why a task cannot go on."""

    kind: NoticeKind
    """The category of the cause, which selects the notice that the task's user gets."""
    reason: WaitReason


class Reasons:
    """Explains the waits of one shard's tasks."""

    def __init__(self, context: OwnerContext, *, tenants: Tenants, table: TaskTable, residents: Residents) -> None:
        self._context = context
        self._dispatcher = context.dispatcher
        self._tenants = tenants
        self._table = table
        self._residents = residents

    def obstacle(self, task: Task, depth: int = 0) -> Obstacle | None:
        """Return the outage, pause, suspension or quota wait that blocks a task or one that it waits for, or None."""
        tenant = self._tenants.find(task.user) if task.user else None
        if tenant and tenant.is_suspended:
            return Obstacle("paused", SUSPENDED)
        entry = self._table.entries.get(task.id)
        found = self._awaited_obstacle(task, entry, depth)
        if found or entry is None:
            return found
        if entry.attempt and entry.attempt.is_paused:
            return _pause(task)
        if entry.attempt:
            return _reported_obstacle(entry.attempt)
        return self._queued_obstacle(task, entry, depth)

    def notice(self, task: Task, obstacle: Obstacle) -> str:
        """Return the text that tells a task's user why the task is delayed."""
        return notice_text(self._context.catalog, task.name, obstacle.kind)

    def _awaited_obstacle(self, task: Task, entry: LiveTask | None, depth: int) -> Obstacle | None:
        if depth >= RELATIVES_DEPTH_MAX:
            return None
        for child_id in islice(awaited_ids(task, entry), CHILDREN_EXAMINED):
            child = self._table.row(self._table.gate_of(task.id), child_id)  # Only the same user's.
            found = self.obstacle(child.task, depth + 1) if child else None
            if found:
                return Obstacle(found.kind, found.reason.after(f"it awaits task {child_id}: "))
        return None

    def _queued_obstacle(self, task: Task, entry: LiveTask, depth: int) -> Obstacle | None:
        head = entry.line.head if entry.line else entry
        cause = self._provider_fault(head) if head is not entry else ""
        behind_head = f"task {head.id} of the same user must finish first, and "
        if cause:
            return Obstacle("provider", WaitReason.caused("waits for a provider", cause).after(behind_head))
        if head.attempt and head.attempt.report.is_held_back:
            return Obstacle("busy", _AWAITS_CALLS.after(behind_head))
        if head is not entry and (head.has_wait or (head.attempt and head.attempt.awaited)):
            found = self._awaited_obstacle(self._table.row_of(head).task, head, depth)
            if found:
                return Obstacle(found.kind, found.reason.after(behind_head))
        if task.outage_unix_ms:
            # If no instance could run the retry, the provider is not what the task waits for.
            lacks_instance = (
                entry.phase is Phase.READY and not self._dispatcher.pool(entry.pool).routing.usable().offers
            )
            if not lacks_instance:
                return Obstacle("provider", WaitReason.caused(_AWAITS_PROVIDER, cause_of(task)))
        if task.pauses and entry.has_wait:
            return _pause(task)
        return None

    def _provider_fault(self, entry: LiveTask) -> str:
        """Return why a task waits for a provider, between two attempts or within one, or ""."""
        if entry.attempt and entry.attempt.report.provider_fault:
            return entry.attempt.report.provider_fault
        return cause_of(self._table.row_of(entry).task) if entry.is_in_outage else ""

    def waiting_reason(self, task: Task) -> WaitReason | None:
        """Explain why an unfinished task is not making progress, or return None if it is."""
        obstacle = self.obstacle(task)
        if obstacle:
            return obstacle.reason
        entry = self._table.entries.get(task.id)
        if entry and entry.attempt:
            return _running_reason(entry.attempt)
        if task.state == lifecycle.TAKEN:
            return WaitReason.of(f"task {task.taker_id} has taken it into its turn")
        if task.HasField("wait"):
            return _describe_wait(task.wait)
        if entry is None or entry.phase is Phase.DELAYED:
            return _describe_delay(task, self._dispatcher.clock.wall_ms())
        return self._due_reason(entry)

    def describe(self, task: Task) -> str:
        """Return the whole text of a task's waiting reason, or ""."""
        reason = self.waiting_reason(task)
        return reason.text if reason else ""

    def _due_reason(self, entry: LiveTask) -> WaitReason:
        if entry.phase is Phase.SERIAL and entry.line:
            return WaitReason.of(f"task {entry.line.head.id} of the same user must finish first")
        resident = self._residents.find(entry.tenant, entry.resident) if entry.phase is Phase.WAKING else None
        if resident:
            reason = self.waiting_reason(self._table.row_of(resident.entry).task) or WaitReason.of("it is starting")
            return reason.after(f"it waits for resident {entry.resident}: ")
        if entry.phase is Phase.STALLED:
            return WaitReason.of("its shard does not confirm writes", detail="see `clusterctl status`")
        if entry.phase is Phase.THROTTLED:
            if entry.next_stage and self._dispatcher.pipelines.is_user_backed_up(entry):
                return WaitReason.of("back pressure: the next stage has a long line of this user's items")
            advice = "see `clusterctl quota show USER`"
            return WaitReason.of("throttled with the user's other tasks of this kind", detail=advice)
        return why_not_started(self._dispatcher.pool(entry.pool), entry)


def may_have_obstacle(attempt: OwnerAttempt) -> bool:
    """Return whether an attempt reports a blocked model call, awaits tasks or was paused. This reads no row."""
    return bool(_reported_obstacle(attempt) or attempt.awaited or attempt.task.pauses)


def _reported_obstacle(attempt: OwnerAttempt) -> Obstacle | None:
    report = attempt.report
    if report.provider_fault:
        return Obstacle("provider", WaitReason.caused(_AWAITS_PROVIDER, report.provider_fault))
    if report.is_held_back:
        return Obstacle("busy", _AWAITS_CALLS.after("it "))
    return None


def _pause(task: Task) -> Obstacle:
    cause = differences.describe(task.difference)
    return Obstacle("paused", WaitReason.caused("it is paused until the app's code can replay it", cause))


def _running_reason(attempt: OwnerAttempt) -> WaitReason | None:
    # A resident's handler waits for as long as its program runs, which is its progress.
    if attempt.report.wait.until_unix_ms and not attempt.entry.is_resident:
        return _describe_wait(attempt.describe_wait())
    if attempt.awaited:
        return _describe_wait(WakeCondition(children=attempt.awaited))
    if not attempt.instance.wake:
        return WaitReason.of(f"instance {attempt.instance.id} is disconnected", detail="its lease has not ended")
    return None


def _describe_delay(task: Task, now_ms: int) -> WaitReason:
    delay_s = max(0, task.due_unix_ms - now_ms) / 1000
    due = f"the next attempt is due in {delay_s:.1f} s"
    is_over_quota = task.attempts and task.attempts[-1].is_over_quota
    return WaitReason.of(f"throttled by a quota; {due}" if is_over_quota else due)


def _describe_wait(wait: WakeCondition) -> WaitReason:
    until = datetime.fromtimestamp(wait.until_unix_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    parts = []
    if wait.signals:
        parts.append(f"it waits for signal {_list_some(map(repr, wait.signals), shown=5)} until {until}")
    elif wait.until_unix_ms:
        parts.append(f"it sleeps until {until}")
    if not wait.children:
        return WaitReason.of(", and ".join(parts))
    summary = ", and ".join([*parts, "it awaits the result"])
    # The child may belong to another user, so only operators get its id.
    return WaitReason(summary=summary, text=f"{summary} of task {_list_some(wait.children, shown=1)}")


def _list_some(names: Iterable[str], *, shown: int) -> str:
    names = list(names)
    listed = " or ".join(names[:shown])
    return f"{listed} and {len(names) - shown} more" if len(names) > shown else listed
