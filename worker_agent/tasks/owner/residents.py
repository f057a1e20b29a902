"""The leases of a user's resident programs, and the routing of their turns. Pure.

A resident has at most one unfinished task, which only the owner creates: when a turn needs the program, or when its
timer fires. The running attempt of that task is the lease, so it is stored, renewed, adopted by a new owner and lost
like any other attempt. The task succeeds when the program sleeps, and its result is the time to wake it.

The owner does not know which tasks are turns. An attempt that needs a resident elsewhere ends with its name. The task
then waits until the holder reports that the program is ready, and runs on that instance. Later tasks with the same name
go there at once, for as long as the program is awake.

A checkpoint names its lease, and is stored only while that attempt is current. The next holder reads the checkpoint
after that attempt has ended, so it never misses one that was acknowledged.
"""

from __future__ import annotations

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptResult, TaskAssignment
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.resident_pb2 import ResidentLease, ResidentRow
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.keys import JOURNAL_PREFIX, TIMER_PREFIX
from coordinator.common.runtime.backoff import backoff_s
from coordinator.features.tasks import model
from worker_agent.tasks.dispatcher.load import FAILING
from worker_agent.tasks.dispatcher.queues import Phase
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.admission import DURATION_S_MAX
from worker_agent.tasks.owner.rows import Home
from worker_agent.tasks.owner.serial import LiveTask

RESIDENT = f"{JOURNAL_PREFIX}resident/"
READY_STATES = ("idle", "busy")
ATTEMPTS_MAX = 3
BACKOFF_S_MIN, BACKOFF_S_MAX = 30.0, 3_600.0
"""Between a failed task of a resident and its next one."""
UNKNOWN_RETRY_S = 60.0
"""How often a timer looks for a resident that the catalog lacks. A rollback may bring it back."""
QUOTA_RETRY_S = 900.0
"""How long a resident that a quota has stopped stays down, unless a turn needs it. A start can be expensive."""
_QUEUED = (Phase.WAKING, Phase.READY, Phase.THROTTLED, Phase.STALLED)


class LiveResident:
    """A resident that has a task."""

    def __init__(self, entry: LiveTask) -> None:
        self.entry = entry
        self.is_ready = False
        self.turns: dict[LiveTask, None] = {}
        """The queued tasks that wait for it, or for a slot on its holder."""
        self.turn_names: set[str] = set()
        update_memory(entry)


def read(home: Home, name: str) -> ResidentRow:
    """Return a resident's row, which is empty if it has never run."""
    return ResidentRow.FromString(home.get(RESIDENT + name) or b"")


def _write(home: Home, name: str, row: ResidentRow, wake_ms: int = 0) -> None:
    """Store a row, and replace its timer."""
    if row.wake_unix_ms:
        home.put(f"{TIMER_PREFIX}{row.wake_unix_ms:014d}/r{name}", None)
    if wake_ms:
        home.put(f"{TIMER_PREFIX}{wake_ms:014d}/r{name}", b"")
        home.owner.arm(home, wake_ms)
    row.wake_unix_ms, home.may_have_residents = wake_ms, True
    _count_failing(home, name, row)
    home.put(RESIDENT + name, row.SerializeToString())


def _count_failing(home: Home, name: str, row: ResidentRow) -> None:
    """Keep a failing resident in its home's totals, so that its alert needs no task and outlasts a failover."""
    definition = home.owner.context.catalog.tasks.get(name)
    key = f"{definition.pool} 0 {FAILING} {name}" if row.failures and definition and not home.is_suspended else ""
    for each, sign in ((row.counted_as, -1), (key, 1)):
        if each:
            home.owner.count(home, TaskRow(counted_as=each), sign)
    row.counted_as = key


def declared_memory_mb(home: Home, name: str) -> int:
    """Return a resident's memory limit, or 0 if the catalog has no such resident."""
    tasks = home.owner.context.catalog.tasks
    return tasks[name].resident_memory_mb if name in tasks else 0


def update_memory(entry: LiveTask) -> None:
    """Apply the catalog's memory limit to a resident's next start. The old limit may fit on no instance."""
    entry.memory_mb = declared_memory_mb(entry.home, entry.name) or entry.memory_mb


# Starting and ending


def wake(home: Home, name: str) -> None:
    """Give a resident a task, unless it has one."""
    if name in home.residents:
        return
    owner, row, now_ms = home.owner, read(home, name), home.owner.clock.wall_ms()
    if not (memory_mb := declared_memory_mb(home, name)):
        _write(home, name, row, now_ms + round(1000 * UNKNOWN_RETRY_S))
        return
    submission = task_pb2.TaskSubmission(name=name, user=home.user, idempotency_key=f"wake/{owner.next_sequence()}")
    row.task_id, row.is_restarting = model.new_task_id(submission, owner.context.grants.keys().task_id_key), False
    _write(home, name, row)
    task = Task(
        id=row.task_id,
        name=name,
        user=home.user,
        pool=owner.context.catalog.tasks[name].pool,
        priority=model.DEFAULT_PRIORITY,
        state=lifecycle.WAITING,
        arguments="{}",
        attempts_max=ATTEMPTS_MAX,
        timeout_s=DURATION_S_MAX,
        submitted_unix_ms=now_ms,
        run_unix_ms=now_ms,
        due_unix_ms=now_ms,
        expires_unix_ms=model.NEVER_MS,
        resident_memory_mb=memory_mb,
    )
    owner.add_resident(home, task)


def restart(home: Home, name: str) -> None:
    """Put a running resident to sleep and wake it again. Start any other at once, even if it is backing off."""
    if (resident := home.residents.get(name)) is None:
        wake(home, name)
    elif attempt := resident.entry.attempt:
        (row := read(home, name)).is_restarting = True
        _write(home, name, row)
        attempt.notify(AttemptNotice(must_leave=True))
    elif resident.entry.phase is Phase.DELAYED:
        (waiting := home.owner.row_of(resident.entry)).task.due_unix_ms = home.owner.clock.wall_ms()
        home.owner.place(home, waiting)


def on_attempt_end(entry: LiveTask, task: Task, result: AttemptResult) -> None:
    """End a lease."""
    row, attempt = read(entry.home, entry.name), task.attempts[-1]
    row.is_released = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
    row.tokens += attempt.tokens
    row.cost_usd += attempt.cost_usd
    _write(entry.home, entry.name, row)
    on_report(entry)


def adjust_retry(task: Task, last_state: str) -> None:
    """Change how a resident's task is tried again after an attempt."""
    if last_state == "idle":  # Otherwise one crash of a handler process would give hundreds of residents one each.
        task.isolate = False
    if task.attempts[-1].is_over_quota:
        task.due_unix_ms += round(1000 * QUOTA_RETRY_S)


def on_task_end(home: Home, task: Task) -> None:
    """Set a resident's timer. The turns that wait for it wake it again, unless it has failed."""
    row, owner, now_ms = read(home, task.name), home.owner, home.owner.clock.wall_ms()
    turns, wake_ms = home.residents.pop(task.name).turns, 0
    if task.state == lifecycle.FAILED:
        row.failures, row.error, row.failed_version = row.failures + 1, task.error, task.attempts[-1].app_version
        wake_ms = now_ms + round(1000 * backoff_s(row.failures, BACKOFF_S_MIN, BACKOFF_S_MAX))
    else:
        row.failures, row.error = 0, ""
    if task.state == lifecycle.SUCCEEDED:
        asked_ms = int(task.result) if task.result.isdecimal() and len(task.result) < 14 else 0
        wake_ms = now_ms if row.is_restarting else asked_ms
    _write(home, task.name, row, wake_ms)
    for entry in [each for each in turns if each.phase is Phase.WAKING]:
        if task.state == lifecycle.FAILED:
            lifecycle.finish(turn := owner.row_of(entry), lifecycle.FAILED, now_ms, _failure(task.name, row, now_ms))
            owner.place(home, turn)
        else:
            owner.release(entry)


def _failure(name: str, row: ResidentRow, now_ms: int) -> str:
    delay_s = max(0, row.wake_unix_ms - now_ms) / 1000
    return f"resident {name} cannot run; it is tried again in {delay_s:.0f} s, or by `residents restart`: {row.error}"


def accept_checkpoint(home: Home, lease: ResidentLease) -> bool:
    """Return whether a lease is current. A checkpoint also shows that its program works."""
    entry = home.owner.entries.get(lease.task_id)
    attempt = entry.attempt if entry and entry.home is home and entry.memory_mb else None
    if attempt is None or attempt.number != lease.attempt:
        return False
    lifecycle.note_progress(attempt.task)
    if (row := read(home, attempt.task.name)).failures:
        row.failures, row.error = 0, ""
        _write(home, attempt.task.name, row)
    return True


# Turns


def check_wait(home: Home, result: AttemptResult, version: str) -> AttemptResult:
    """Return the result of an attempt that needs a resident. It fails if that is backing off, on this app `version`."""
    if not declared_memory_mb(home, name := result.resident) or not home.user:  # This worker's catalog is behind.
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=result.error, retry_after_s=1)
    row = read(home, name)
    if row.failures and row.wake_unix_ms and row.failed_version == version:
        error = _failure(name, row, home.owner.clock.wall_ms())
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=error)
    return result


def route(entry: LiveTask) -> None:
    """Queue a task for its resident's holder, or park it until there is one. Any other task may run anywhere."""
    home, owner = entry.home, entry.home.owner
    owner.move(entry, Phase.WAKING)  # Its lane is about to change.
    entry.instance_id = ""
    if entry.resident and declared_memory_mb(home, entry.resident):
        wake(home, entry.resident)
    if resident := _resident_of(entry):
        resident.turns[entry] = None
        resident.turn_names.add(entry.name)
        is_backing_off = resident.entry.phase is Phase.DELAYED and resident.entry.has_run
        if is_backing_off and owner.row_of(resident.entry).task.attempts[-1].is_over_quota:
            restart(home, resident.entry.name)  # The budget may have been raised.
        if not (resident.is_ready and resident.entry.attempt):
            return
        entry.instance_id = resident.entry.attempt.instance.id
    owner.dispatcher.pool(entry.pool).release(entry)


def _resident_of(entry: LiveTask) -> LiveResident | None:
    if entry.resident:
        return entry.home.residents.get(entry.resident)
    ready = (each for each in entry.home.residents.values() if each.is_ready)
    return next((each for each in ready if entry.name in each.turn_names), None)


def on_report(entry: LiveTask) -> None:
    """Route a resident's turns again if it has become ready, or is no longer."""
    resident = entry.home.residents[entry.name]
    turns = [each for each in resident.turns if each.phase in _QUEUED]
    resident.turns = dict.fromkeys(turns)
    if resident.is_ready != bool(entry.attempt and entry.attempt.report.resident.state in READY_STATES):
        resident.is_ready = not resident.is_ready
        for turn in turns:
            entry.home.owner.release(turn)


def complete_assignment(entry: LiveTask, assignment: TaskAssignment) -> None:
    """Add what an instance needs to run a resident, or one of its turns."""
    if entry.memory_mb:
        row = read(entry.home, entry.name)
        assignment.resident_memory_mb, assignment.is_released = entry.memory_mb, row.is_released
        row.is_restarting = False
        _write(entry.home, entry.name, row)
    elif entry.instance_id and (resident := _resident_of(entry)) and resident.entry.attempt:
        assignment.resident_attempt_id = resident.entry.attempt.id
