"""Queue, finish or evict a task that is not running, according to its state. No I/O.

Except when a turn takes it as a message, every change of such a task's state ends in `place`, which stores the row and
chooses one of three places:

- A finished task goes to `on_finished`.
- A task that is due is in memory. `release` gives it to the dispatcher once nothing holds it back.
- Any other task is only rows and a timer, unless `_stays_in_memory`.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P1, TaskPriority
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.fleet.tasks import model
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.queueing.lines import Lines
from worker_agent.tasks.owner.requests import Recheck
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.live import Line, LiveTask
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import NEVER_STORED, TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import Timers
from worker_agent.tasks.owner.subscribers import Subscribers

IN_MEMORY_MS = 300_000
"""The longest retry delay, or wait under a deadline, during which a task is kept in memory."""
RECHECK_MS_MIN = 3_000
RECHECK_MS_MAX = 3_600_000
"""Bounds of the interval at which a suspended task polls the tasks that it awaits. The interval doubles each time."""
OUTPUT_OFFSET_MAX = 1 << 29


class Placement:
    """Moves the tasks of one shard between the disk, their lines and the dispatcher's queues."""

    on_finished: Callable[[Tenant, TaskRow, LiveTask | None], None]
    """Stores a task that has reached a final state. `Owner` sets it, because one task's end can place others."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        table: TaskTable,
        timers: Timers,
        sequences: Sequences,
        lines: Lines,
        residents: Residents,
        subscribers: Subscribers,
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._dispatcher = context.dispatcher
        self._table = table
        self._timers = timers
        self._sequences = sequences
        self._lines = lines
        self._residents = residents
        self._subscribers = subscribers
        self._parked: list[QueueEntry] = []

    # Placing

    def add(self, entry: LiveTask, row: TaskRow, submission: TaskSubmission | None = None) -> None:
        """Store and place a new task, which has its sequence number."""
        task = row.task
        if submission and submission.HasField("cluster_version"):
            task.cluster_version = submission.cluster_version
        else:
            task.cluster_version = self._context.cluster_version()
        row.index = NEVER_STORED
        entry.sequence = task.sequence
        if len(task.arguments) > journal.INLINE_CHARS:
            journal.move_arguments_out(entry.tenant, row)
        self._table.entries[task.id] = entry
        self._dispatcher.pool(task.pool).on_submitted(entry)
        self.place(entry.tenant, row)

    def place(self, tenant: Tenant, row: TaskRow) -> None:
        """Store a task that has changed state and is not running. Finish it, queue it, or evict it until it is due."""
        task = row.task
        entry = self._table.entries.get(task.id)
        if row.candidates:  # Its claim ahead was for the state that it has left.
            del row.candidates[:]
            row.attempt_id = 0
        if task.state in model.FINAL_STATES:
            self.on_finished(tenant, row, entry)
            return
        now_ms = self._clock.wall_ms()
        is_due = task.due_unix_ms <= now_ms
        if is_due and task.HasField("wait"):
            lifecycle.wake(task, now_ms)
        recheck_ms = _recheck_ms(task, now_ms) if task.wait.children else math.inf

        if is_due or (entry and _stays_in_memory(entry, task, now_ms)):
            entry = self._update_entry(tenant, task, entry)
            self._take_place(entry, row)
            self._timers.set_for_task(tenant, row, recheck_ms)
            self._table.store(tenant, row)
            self.queue(entry)
        else:
            if entry:
                self.forget(entry)
            self._timers.set_for_task(tenant, row, min(task.due_unix_ms, task.expires_unix_ms, recheck_ms))
            self._table.store(tenant, row)

    def wake(self, tenant: Tenant, row: TaskRow) -> None:
        """End the wait of a suspended task, and queue it."""
        lifecycle.wake(row.task, self._clock.wall_ms())
        self.place(tenant, row)

    def served_versions(self, task: Task) -> set[str]:
        """Return the versions of the app that take tasks in a task's pool."""
        return self._dispatcher.pool(self.pool_of(task)).routing.served_versions()

    def _update_entry(self, tenant: Tenant, task: Task, entry: LiveTask | None) -> LiveTask:
        """Return a task's entry, which may be new, with the pool and the times that the task has now."""
        task.pool = self.pool_of(task)
        if entry is None:
            entry = LiveTask(task, tenant, self._table.source)
            self._table.entries[task.id] = entry
        elif entry.pool != task.pool:
            self.move(entry, None)
            entry.pool = task.pool
        entry.due_ms = task.due_unix_ms
        entry.expires_ms = task.expires_unix_ms
        entry.has_wait = task.HasField("wait")
        if task.attempts:
            entry.resident = task.awaited_resident
            self._dispatcher.pool(entry.pool).track(entry, task)
        return entry

    def _take_place(self, entry: LiveTask, row: TaskRow) -> None:
        """Set `row.place`, a task's position in the queue order, unless it has one. A serial task joins its `Line`."""
        if entry.has_wait and not entry.line:  # It gets a new place when it wakes.
            row.place = 0
            row.line = ""
        elif not row.place or (row.task.serial and not entry.line):
            row.place = self._sequences.next()
            if row.task.serial:
                row.line = self._lines.name_for(entry, row)
                self._lines.join(entry, row.line)

    def pool_of(self, task: Task) -> str:
        """Return the pool that should run a task. A deployment may have moved its handler to another pool."""
        definitions = self._context.catalog.tasks
        return definitions[task.name].pool if task.name in definitions else task.pool

    # The phases of a task in memory

    def queue(self, entry: LiveTask) -> None:
        """Pass a task in memory to `release` if it is due. Otherwise mark it as suspended or delayed."""
        self._timers.unarmed.append(entry)
        if entry.has_wait:  # Even if it is due: its row must change too, and only `place` ends a wait.
            self.move(entry, Phase.SUSPENDED)
        elif entry.due_ms <= self._clock.wall_ms():
            self.release(entry)
        else:
            self.move(entry, Phase.DELAYED)
            if entry.line:
                entry.line.held_until_ms = entry.due_ms

    def release(self, entry: LiveTask) -> None:
        """Give a due task to the dispatcher, unless an earlier serial task, a suspension or its resident blocks it."""
        line = entry.line
        if line and entry.phase is Phase.SUSPENDED:
            line.held_until_ms = self._clock.wall_ms()
        if line and line.head is not entry:
            self._wait_behind(entry, line.head)
            self._promote_ahead(entry, line)
        elif entry.tenant.is_suspended:
            self.move(entry, Phase.HELD)
        elif entry.resident or entry.instance_id or entry.tenant in self._residents.by_tenant:
            self._residents.route(entry)
        else:
            self._dispatcher.pool(entry.pool).release(entry)
        if line and entry.has_run and line.head is entry:
            self._borrow_class(entry, line)

    def _wait_behind(self, entry: LiveTask, head: LiveTask) -> None:
        self.move(entry, Phase.SERIAL)
        if head.attempt:
            head.attempt.ask_to_yield()
            may_await_entry = bool(head.attempt.awaited)
        else:
            may_await_entry = head.phase is Phase.SUSPENDED
        shard = entry.tenant.shard
        if may_await_entry and shard.is_loaded:  # That would be a deadlock, which the recheck finds.
            self._context.jobs.append(Recheck(shard, [head.id]))

    def _promote_ahead(self, entry: LiveTask, line: Line) -> None:
        """Raise the serial tasks ahead of a new task to its priority class (priority inheritance).

        Otherwise a user's message would wait at the priority of a background task, such as a heartbeat.
        """
        from_last = reversed(line.tasks)
        if next(from_last) is not entry:  # It lent its class when it joined, or in `lend_classes`.
            return
        for ahead in from_last:
            if ahead.priority <= _lent_class(entry):  # It has lent its class already.
                return
            self._lend_class(entry, to=ahead)

    def lend_classes(self) -> None:
        """Raise each serial task to the most urgent priority class behind it, after a takeover.

        Inherited priorities are not stored, so a new owner must compute them again.
        """
        for lines in self._lines.by_tenant.values():
            for line in lines.values():
                most_urgent = next(reversed(line.tasks))
                for entry in reversed(line.tasks):
                    self._lend_class(most_urgent, to=entry)
                    if entry.priority < most_urgent.priority:
                        most_urgent = entry

    def _borrow_class(self, head: LiveTask, line: Line) -> None:
        """Raise the first serial task of a queue to the priority class of the next one that waits for it.

        It inherited no priority while it was running or waiting. The next task has inherited that of all later ones.
        """
        for behind in line.tasks:
            if behind.phase is Phase.SERIAL:
                self._lend_class(behind, to=head)
                return

    def _lend_class(self, lender: LiveTask, *, to: LiveTask) -> None:
        priority = _lent_class(lender)
        if priority < to.priority and to.phase in (Phase.READY, Phase.SERIAL):
            self._dispatcher.pool(to.pool).promote(to, priority)

    def move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Change the phase of a task in memory. None takes it out of the dispatcher."""
        self._dispatcher.pool(entry.pool).move(entry, phase)

    def resume(self, entry: LiveTask, version: str = "") -> None:
        """Try a paused task again now, on an instance with this version of the app if there is one."""
        if entry.has_wait:
            entry.due_ms = self._clock.wall_ms()
            entry.version = version
            self._timers.unarmed.append(entry)
        elif entry.attempt and version:  # It is being tried on the old code, and is probably blocked again.
            entry.attempt.ask_to_yield()

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue until `unpark_all`."""
        self.move(entry, Phase.STALLED)
        self._parked.append(entry)

    def unpark_all(self) -> None:
        """Make the parked tasks ready again."""
        parked = self._parked
        self._parked = []
        for entry in parked:
            if entry.phase is Phase.STALLED:  # Otherwise it has ended or been held since.
                self.move(entry, Phase.READY)

    def follow_catalog(self) -> None:
        """Move the queued tasks whose names a deployment has moved to another pool, and update residents' memory."""
        pools = {name: each.pool for name, each in self._context.catalog.tasks.items()}
        for entry in self._table.entries.values():
            if entry.is_resident:
                self._residents.update_memory(entry)
            pool = pools.get(entry.name, entry.pool)
            if pool != entry.pool and not entry.attempt:
                self._change_pool(entry, pool)

    def _change_pool(self, entry: LiveTask, pool: str) -> None:
        # A throttle and a pause belong to the old pool, which would not end them for a task that has left.
        phase = Phase.READY if entry.phase is Phase.THROTTLED else entry.phase
        if entry in self._dispatcher.pool(entry.pool).obstacles.paused:
            self.resume(entry)
        self.move(entry, None)
        entry.pool = pool
        self.move(entry, phase)

    # Leaving

    def forget(self, entry: LiveTask, outputs: int = 0) -> None:
        """Take a task out of memory. The caller must store its row. `outputs` is as for `leave_line`."""
        self.move(entry, None)
        del self._table.entries[entry.id]
        if entry.tenant in self._residents.by_tenant:
            self._residents.forget_turn(entry)
        if entry.line:
            self.leave_line(entry, outputs)

    def leave_line(self, entry: LiveTask, outputs: int) -> None:
        """Remove a task from its queue of serial tasks, if any.

        If it was the first, requeue the messages that it has taken without committing, and let the next task run.

        `outputs` is the number of the task's output entries, which the readers of those messages may have seen.
        """
        line = entry.line
        if line is None:
            return
        was_head = line.head is entry
        self._lines.remove(entry, line)
        if not was_head or not line.tasks:
            return
        reserved = line.reserved
        line.reserved = {}
        for message, unstored_outputs in reserved.items():
            self._give_back(message, outputs + unstored_outputs)
        # Giving messages back may have ended them all, or released the first.
        if line.tasks and line.head.phase is Phase.SERIAL:
            self.release(line.head)

    def _give_back(self, message: LiveTask, taker_outputs: int) -> None:
        """Let a message run by itself, because the task that took it has left without committing."""
        tenant = message.tenant
        row = self._table.row_of(message)
        task = row.task
        now_ms = self._clock.wall_ms()
        lifecycle.move(task, lifecycle.WAITING)
        self._subscribers.notify(tenant, task.taker_id)
        task.taker_id = ""
        # The message's readers have seen the taker's output. Reserve one more position, for its retraction.
        if taker_outputs:
            task.output_offset = min(task.output_offset + taker_outputs + 1, OUTPUT_OFFSET_MAX)
        if task.cancel_requested:
            lifecycle.finish(row, lifecycle.CANCELLED, now_ms, error=lifecycle.CANCEL_REASON)
        elif not task.has_deadline:
            task.expires_unix_ms = max(task.expires_unix_ms, now_ms + lifecycle.ttl_ms(task))
        self.place(tenant, row)
        self._subscribers.notify(tenant, task.id)


def _lent_class(lender: LiveTask) -> TaskPriority.ValueType:
    return max(lender.priority, TASK_PRIORITY_P1)  # P0 has reserved slots, which go by a task's record.


def _recheck_ms(task: Task, now_ms: int) -> int:
    """Return when a suspended task next asks about the tasks that it awaits."""
    waited_ms = now_ms - task.attempts[-1].finished_unix_ms
    return now_ms + min(max(waited_ms, RECHECK_MS_MIN), RECHECK_MS_MAX)


def _stays_in_memory(entry: LiveTask, task: Task, now_ms: int) -> bool:
    """Return whether a task that is not due stays in memory, because it is in a line or is needed again soon."""
    if entry.line:
        return True
    if entry.is_resident:  # Turns look for their resident's task in memory.
        return True
    if task.outage_unix_ms or task.pauses:  # Alerts need these tasks, and a deployment resumes the paused ones.
        return True
    if not task.attempts:
        return False
    # Serial tasks are excluded: in memory, one would rejoin its line before it is due.
    if entry.continues and not task.serial:
        return task.expires_unix_ms - now_ms <= IN_MEMORY_MS
    is_retry = not task.HasField("wait")
    return is_retry and task.due_unix_ms - now_ms <= IN_MEMORY_MS
