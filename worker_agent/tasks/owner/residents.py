"""The leases of a user's resident programs, and the routing of their turns. No I/O.

A resident has at most one unfinished task, which only the owner creates: when a turn needs the program, or when its
timer fires. The running attempt of that task is the lease, so it is stored, renewed, adopted by a new owner and lost
like any other attempt. The task succeeds when the program sleeps, and its result is the time to wake it.

The owner does not know which tasks are turns. An attempt that needs a resident elsewhere ends with its name. The task
then waits until the holder reports that the program is ready, and runs on that instance. Later tasks with the same name
go there at once, for as long as the program is awake.

A checkpoint names its lease, and is stored only while that attempt is current. The next holder reads the checkpoint
after that attempt has ended, so it never misses one that was acknowledged.

An operator's command needs the same lease, so it is an attempt of the same task. The attempt that runs the program ends
first, and the task then ends with the command's result.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptResult, TaskAssignment
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.resident_pb2 import ResidentCommand, ResidentLease, ResidentRow, ResidentSize
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.runtime.backoff import backoff_s
from coordinator.fleet.tasks import model
from worker_agent.tasks.dispatcher.counts import FAILING, FULL, RestingKey
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import RESIDENT
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers
from worker_agent.tasks.owner.validation import DURATION_S_MAX

READY_STATES = ("idle", "busy")
ATTEMPTS_MAX = 3
BACKOFF_S_MIN = 30.0
BACKOFF_S_MAX = 3_600.0
"""Bounds of the time between a failed task of a resident and its next one."""
UNKNOWN_RETRY_S = 60.0
"""The interval between attempts to wake a resident that is not in the catalog. A rollback may bring it back."""
QUOTA_RETRY_S = 900.0
"""How long a resident that a quota has stopped stays down, unless a turn needs it. A start can be expensive."""
NEARLY_FULL_SHARE = 0.8
_QUEUED_PHASES = (Phase.WAKING, Phase.READY, Phase.THROTTLED, Phase.STALLED)
_TIME_DIGITS_MAX = 13


class Queues(Protocol):
    """What residents need of `Placement`, which describes these methods."""

    def add(self, entry: LiveTask, row: TaskRow) -> None: ...
    def place(self, tenant: Tenant, row: TaskRow) -> None: ...
    def release(self, entry: LiveTask) -> None: ...
    def move(self, entry: QueueEntry, phase: Phase | None) -> None: ...


@dataclass(eq=False)
class LiveResident:
    """The in-memory state of a resident program whose task is queued or running."""

    entry: LiveTask
    is_ready: bool = False
    turns: dict[LiveTask, None] = field(default_factory=dict)
    """The queued tasks that wait for the resident to be ready, or for a slot on its instance. An ordered set."""
    turn_names: set[str] = field(default_factory=set)
    """The names of the tasks that have needed the resident since it woke. Later ones go straight to its instance."""


class Residents:
    """The residents of one shard's users."""

    queues: Queues
    """The shard's `Placement`, which queues tasks.

    `Owner` sets it after construction, because queueing a task can wake a resident, whose own task is then queued.
    """

    def __init__(
        self, context: OwnerContext, *, tenants: Tenants, table: TaskTable, timers: Timers, sequences: Sequences
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._tenants = tenants
        self._table = table
        self._timers = timers
        self._sequences = sequences
        self.by_tenant: dict[Tenant, dict[str, LiveResident]] = {}
        """The residents with an unfinished task, by tenant and resident name. A tenant without any is left out."""

    def find(self, tenant: Tenant, name: str) -> LiveResident | None:
        """Return a resident's in-memory state, or None unless its task is queued or running."""
        return self.by_tenant.get(tenant, {}).get(name)

    def register(self, entry: LiveTask) -> None:
        """Take note of a resident's new or loaded task."""
        self.by_tenant.setdefault(entry.tenant, {})[entry.name] = LiveResident(entry)
        self.update_memory(entry)

    def forget(self, tenant: Tenant) -> None:
        """Drop what memory holds of a tenant's residents."""
        self.by_tenant.pop(tenant, None)

    def declared_memory_mb(self, name: str) -> int:
        """Return a resident's memory limit, or 0 if the catalog has no such resident."""
        definitions = self._context.catalog.tasks
        return definitions[name].resident_memory_mb if name in definitions else 0

    def update_memory(self, entry: LiveTask) -> None:
        """Apply the catalog's memory limit to a resident's next start. The old limit may fit on no instance."""
        entry.memory_mb = self.declared_memory_mb(entry.name) or entry.memory_mb

    # Rows

    def _write(self, tenant: Tenant, name: str, row: ResidentRow, *, wake_ms: int = 0) -> None:
        """Store a resident's row, and set its wake-up timer to the Unix time `wake_ms`. 0 deletes the timer."""
        if row.wake_unix_ms:
            self._timers.delete(tenant, TimerKey(row.wake_unix_ms, TimerKind.RESIDENT, name))
        if wake_ms:
            self._timers.put(tenant, TimerKey(wake_ms, TimerKind.RESIDENT, name))
        row.wake_unix_ms = wake_ms
        self._count_failing(tenant, name, row)
        self._count_full(tenant, name, row)
        tenant.put(RESIDENT + name, row.SerializeToString())

    def _count_failing(self, tenant: Tenant, name: str, row: ResidentRow) -> None:
        """Keep a failing resident in its tenant's totals, so that its alert needs no task and outlasts a failover."""
        if row.counted_as:
            self._tenants.count(tenant, row.counted_as, size_bytes=0, sign=-1)
            row.counted_as = ""
        definition = self._context.catalog.tasks.get(name)
        if row.failures and definition and not tenant.is_suspended:
            row.counted_as = RestingKey(pool=definition.pool, priority=0, kind=FAILING, stage=name).encode()
            self._tenants.count(tenant, row.counted_as, size_bytes=0, sign=1)

    def _count_full(self, tenant: Tenant, name: str, row: ResidentRow) -> None:
        """Keep a nearly full resident in its tenant's totals, so that its alert goes on while it sleeps."""
        definition = self._context.catalog.tasks.get(name)
        counted_as = ""
        if definition and is_nearly_full(row.size):
            counted_as = RestingKey(pool=definition.pool, priority=0, kind=FULL, stage=name).encode()
        if counted_as == row.counted_as_full:
            return
        if row.counted_as_full:
            self._tenants.count_full(tenant, row.counted_as_full, sign=-1)
        if counted_as:
            self._tenants.count_full(tenant, counted_as, sign=1)
        row.counted_as_full = counted_as

    # Starting

    def wake(self, tenant: Tenant, name: str) -> None:
        """Create and queue the task that runs a resident program, unless it has an unfinished one."""
        if self.find(tenant, name):
            return
        row = _read(tenant, name)
        now_ms = self._clock.wall_ms()
        if not self.declared_memory_mb(name):
            self._write(tenant, name, row, wake_ms=now_ms + round(1000 * UNKNOWN_RETRY_S))
            return
        task = self._new_task(tenant, name, now_ms)
        row.task_id = task.id
        row.is_restarting = False
        self._write(tenant, name, row)
        entry = LiveTask(task, tenant, self._table.source)
        self.register(entry)
        self.queues.add(entry, TaskRow(task=task))

    def _new_task(self, tenant: Tenant, name: str, now_ms: int) -> Task:
        definition = self._context.catalog.tasks[name]
        submission = TaskSubmission(name=name, user=tenant.user, idempotency_key=f"wake/{self._sequences.next()}")
        return Task(
            id=self._context.new_task_id(submission),
            sequence=self._sequences.next(now_ms),
            name=name,
            user=tenant.user,
            pool=definition.pool,
            priority=model.DEFAULT_PRIORITY,
            state=lifecycle.WAITING,
            arguments="{}",
            attempts_max=ATTEMPTS_MAX,
            timeout_s=DURATION_S_MAX,
            submitted_unix_ms=now_ms,
            run_unix_ms=now_ms,
            due_unix_ms=now_ms,
            expires_unix_ms=model.NEVER_MS,
            resident_memory_mb=definition.resident_memory_mb,
        )

    def restart(self, tenant: Tenant, name: str) -> None:
        """Put a running resident to sleep and wake it again. Start any other at once, even if it is backing off."""
        resident = self.find(tenant, name)
        if resident is None:
            self.wake(tenant, name)
        elif resident.entry.attempt:
            row = _read(tenant, name)
            row.is_restarting = True
            self._write(tenant, name, row)
            resident.entry.attempt.notify(AttemptNotice(must_leave=True))
        elif resident.entry.phase is Phase.DELAYED:
            task_row = self._table.row_of(resident.entry)
            task_row.task.due_unix_ms = self._clock.wall_ms()
            self.queues.place(tenant, task_row)

    def run_command(self, tenant: Tenant, name: str, arguments: Sequence[str], *, request_id: str) -> str:
        """Stop a declared resident's program, have its next attempt run a command, and return the id of its task."""
        # If the program goes to sleep in good order, it will say when to wake it instead.
        wake_ms = self._clock.wall_ms() if self.find(tenant, name) else _read(tenant, name).wake_unix_ms
        self.restart(tenant, name)
        row = _read(tenant, name)
        command = ResidentCommand(request_id=request_id, task_id=row.task_id, arguments=arguments, wake_unix_ms=wake_ms)
        row.command.CopyFrom(command)
        row.is_restarting = False
        self._write(tenant, name, row)
        return row.task_id

    def complete_assignment(self, entry: LiveTask, assignment: TaskAssignment) -> None:
        """Add what an instance needs to run a resident, or one of its turns."""
        if entry.is_resident:
            row = _read(entry.tenant, entry.name)
            assignment.resident_memory_mb = entry.memory_mb
            assignment.is_released = row.is_released
            if has_command(row):
                row.command.is_assigned = True
                assignment.arguments = json.dumps({"command": list(row.command.arguments)})
            else:
                row.is_restarting = False  # This start is the restart.
            self._write(entry.tenant, entry.name, row)
        elif entry.instance_id:
            resident = self._resident_of(entry)
            if resident and resident.entry.attempt:
                assignment.resident_attempt_id = resident.entry.attempt.id

    # Running

    def on_report(self, entry: LiveTask) -> None:
        """Route a resident's queued turns again if its program has become ready, or has stopped being ready."""
        resident = self.by_tenant[entry.tenant][entry.name]
        turns = [each for each in resident.turns if each.phase in _QUEUED_PHASES]
        resident.turns = dict.fromkeys(turns)
        is_ready = entry.attempt is not None and entry.attempt.report.resident.state in READY_STATES
        if is_ready != resident.is_ready:
            resident.is_ready = is_ready
            for turn in turns:
                self.queues.release(turn)

    def accept_checkpoint(self, tenant: Tenant, lease: ResidentLease) -> bool:
        """Return whether a checkpoint may be stored, which requires that `lease` names the resident's running attempt.

        If so, reset the resident's failure counts, because a checkpoint shows that its program works.
        """
        entry = self._table.entries.get(lease.task_id)
        if entry is None or entry.tenant is not tenant or not entry.is_resident:
            return False
        if entry.attempt is None or entry.attempt.number != lease.attempt:
            return False
        lifecycle.note_progress(entry.attempt.task)
        row = _read(tenant, entry.name)
        if row.failures:
            row.failures = 0
            row.error = ""
            self._write(tenant, entry.name, row)
        return True

    def record_checkpoint(self, tenant: Tenant, lease: ResidentLease) -> None:
        """Update a resident's row in the batch that stores an accepted checkpoint."""
        name = self._table.entries[lease.task_id].name
        row = _read(tenant, name)
        is_of_command = has_command(row) and row.command.is_assigned
        if is_of_command:
            row.command.is_stored = True
        if is_of_command or row.size != lease.size:
            row.size.CopyFrom(lease.size)
            self._write(tenant, name, row)

    # Ending

    def on_attempt_end(self, entry: LiveTask, task: Task, result: AttemptResult) -> AttemptResult:
        """Record the usage of a resident's ended attempt and whether it stopped cleanly. Reroute its queued turns.

        Return the result to record, which differs from `result` only if the task has a command to run.
        """
        row = _read(entry.tenant, entry.name)
        row.is_released = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        row.tokens += task.attempts[-1].tokens
        row.cost_usd += task.attempts[-1].cost_usd
        if has_command(row):
            result = _result_with_command(row.command, result)
        self._write(entry.tenant, entry.name, row)
        self.on_report(entry)
        return result

    def restart_if_awaited(self, entry: LiveTask) -> None:
        """Start a resident that a quota has just stopped, if a turn waits for it. `route` does so for later turns."""
        resident = self.find(entry.tenant, entry.name)
        if resident is None or not self._is_stopped_by_quota(resident):
            return
        if any(turn.phase is Phase.WAKING for turn in resident.turns):
            self.restart(entry.tenant, entry.name)

    def on_task_end(self, tenant: Tenant, task: Task) -> None:
        """Record the outcome of a resident's task, and set the timer for its next start.

        If the program cannot run, the turns that wait for it fail. Otherwise those turns wake it again.
        """
        resident = self.by_tenant[tenant].pop(task.name)
        if not self.by_tenant[tenant]:
            del self.by_tenant[tenant]
        row = _read(tenant, task.name)
        now_ms = self._clock.wall_ms()
        has_failed = task.state == lifecycle.FAILED and not has_command(row)
        # A program with too many files still starts from its last checkpoint, and the next turn may delete some.
        refuses_turns = has_failed and task.error_code != model.RESIDENT_FULL
        if has_command(row):  # Its outcome says nothing about the program.
            row.command.ClearField("arguments")
        elif has_failed:
            row.failures += 1
            row.error = task.error
            row.failed_version = task.attempts[-1].app_version
            row.is_full = not refuses_turns
        else:
            row.failures = 0
            row.error = ""
        self._write(tenant, task.name, row, wake_ms=_next_wake_ms(task, row, now_ms))

        for turn in [each for each in resident.turns if each.phase is Phase.WAKING]:
            if refuses_turns:
                turn_row = self._table.row_of(turn)
                lifecycle.finish(turn_row, lifecycle.FAILED, now_ms, error=_describe_failure(task.name, row, now_ms))
                self.queues.place(tenant, turn_row)
            else:
                self.queues.release(turn)

    # Turns

    def check_wait(self, tenant: Tenant, result: AttemptResult, version: str) -> AttemptResult:
        """Return the result to record for an attempt that has ended in order to wait for a resident.

        This is normally `result`. It is a final failure if the resident is backing off after failing on app `version`,
        and a retry if this worker does not know the resident.
        """
        name = result.resident
        if not self.declared_memory_mb(name) or not tenant.user:  # This worker's catalog is behind.
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=result.error, retry_after_s=1)
        row = _read(tenant, name)
        if row.failures and row.wake_unix_ms and row.failed_version == version and not row.is_full:
            error = _describe_failure(name, row, self._clock.wall_ms())
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=error)
        return result

    def route(self, entry: LiveTask) -> None:
        """Queue a task for the instance that runs its resident, or hold it until the resident is ready.

        A task that needs no resident is queued for any instance.
        """
        self.queues.move(entry, Phase.WAKING)  # Its lane is about to change.
        entry.instance_id = ""
        if entry.resident and self.declared_memory_mb(entry.resident):
            self.wake(entry.tenant, entry.resident)
        resident = self._resident_of(entry)
        if resident:
            resident.turns[entry] = None
            resident.turn_names.add(entry.name)
            if self._is_stopped_by_quota(resident):
                self.restart(entry.tenant, resident.entry.name)  # The budget may have been raised.
            lease = resident.entry.attempt
            if not (resident.is_ready and lease):
                return  # `on_report` releases it again.
            entry.instance_id = lease.instance.id
        self._context.dispatcher.pool(entry.pool).release(entry)

    def forget_turn(self, entry: LiveTask) -> None:
        """Stop routing a task that leaves memory."""
        for resident in self.by_tenant[entry.tenant].values():
            resident.turns.pop(entry, None)

    def _resident_of(self, entry: LiveTask) -> LiveResident | None:
        """Return the resident that a task has asked for, or else a ready one that tasks of its name have needed."""
        if entry.resident:
            return self.find(entry.tenant, entry.resident)
        for resident in self.by_tenant.get(entry.tenant, {}).values():
            if resident.is_ready and entry.name in resident.turn_names:
                return resident
        return None

    def _is_stopped_by_quota(self, resident: LiveResident) -> bool:
        entry = resident.entry
        is_backing_off = entry.phase is Phase.DELAYED and entry.has_run
        return is_backing_off and self._table.row_of(entry).task.attempts[-1].is_over_quota


def adjust_retry(row: TaskRow, last_state: str) -> None:
    """Adjust the retry of a resident's task: no process isolation if it was idle, and a delay if it was over quota."""
    task = row.task
    if last_state == "idle":  # Otherwise one crash of a handler process would isolate hundreds of residents.
        task.isolate = False
        row.ClearField("crash_group")
    if task.attempts[-1].is_over_quota:
        task.due_unix_ms += round(1000 * QUOTA_RETRY_S)


def has_command(row: ResidentRow) -> bool:
    """Return whether a resident's task has an operator's command to run, or is running it."""
    return bool(row.command.arguments) and row.command.task_id == row.task_id


def _result_with_command(command: ResidentCommand, result: AttemptResult) -> AttemptResult:
    """Return the result to record for an attempt of a task with a command, and note when to wake the program."""
    has_succeeded = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
    if not command.is_assigned:  # However the program has ended, the task must go on.
        if has_succeeded:
            command.wake_unix_ms = _parse_wake_ms(result.result)
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error="it stopped for an operator's command")
    if command.is_stored and not has_succeeded:
        error = f"the command's changes are stored, but its output was lost: {result.error}"
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=error)
    return result


def is_nearly_full(size: ResidentSize) -> bool:
    """Return whether a resident's files are near one of their limits."""
    return size.bytes > NEARLY_FULL_SHARE * size.bytes_max or size.files > NEARLY_FULL_SHARE * size.files_max


def _read(tenant: Tenant, name: str) -> ResidentRow:
    """Return a resident's row, which is empty if it has never run."""
    return ResidentRow.FromString(tenant.get(RESIDENT + name) or b"")


def _next_wake_ms(task: Task, row: ResidentRow, now_ms: int) -> int:
    """Return when to wake a resident whose task has ended, or 0 to wait for a turn."""
    if row.command.task_id == task.id:
        return now_ms if row.is_restarting else row.command.wake_unix_ms
    if task.state == lifecycle.FAILED:
        return now_ms + round(1000 * backoff_s(row.failures, BACKOFF_S_MIN, BACKOFF_S_MAX))
    if task.state != lifecycle.SUCCEEDED:
        return 0
    if row.is_restarting:
        return now_ms
    return _parse_wake_ms(task.result)


def _parse_wake_ms(result: str) -> int:
    is_time = result.isdecimal() and len(result) <= _TIME_DIGITS_MAX  # An instance can send anything.
    return int(result) if is_time else 0


def _describe_failure(name: str, row: ResidentRow, now_ms: int) -> str:
    delay_s = max(0, row.wake_unix_ms - now_ms) / 1000
    return f"resident {name} cannot run; it is tried again in {delay_s:.0f} s, or by `residents restart`: {row.error}"
