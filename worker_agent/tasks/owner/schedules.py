"""Store schedules and their timers. No I/O. scheduler.py evaluates them.

A schedule has two rows: its definition, which a turn replaces without reading it, and its status. Whoever writes one
also adds a timer row, and so does the end of a run. The owner then *visits* the schedule. A visit ends with one write,
on condition that neither row has changed. That write stores the new status, the next timer and any new run together,
so each time has at most one run, and runs never overlap.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import takewhile

from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleStatus
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import Task
from coordinator.apps.schedules import status as decide
from coordinator.apps.schedules.status import Rows
from coordinator.common.model.errors import Overloaded, RefusalReason, Refused
from coordinator.common.model.keys import SCHEDULE_PREFIX, SCHEDULE_STATUS_PREFIX
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.writes import Accept
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.loops import follow_job
from worker_agent.tasks.owner.requests import VisitSchedule
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers

STATUS_ROWS_MAX = 300
"""The number of schedule status rows per user above which a one-time schedule's status is deleted after its run."""
CONFLICT_MS = 10
"""The delay before a schedule is evaluated again, if one of its rows changed during the evaluation."""


@dataclass
class Visit:
    """An evaluation of one schedule by the `Scheduler` that is in progress."""

    fired: list[TimerKey]
    """The timers that started the evaluation. Their rows stay until it ends, so that a new owner would repeat it."""
    is_stale: bool = False
    """Whether the schedule got a new timer row during this evaluation, and so must be evaluated again."""


@dataclass
class LoopUsers:
    """The users in one shard who have enabled a loop, a task that a cron job runs per user.

    They are read once for each version of the cron job. Each evaluation of a user's schedule then updates the set.
    """

    unread: Iterator[IndexedKey]
    running: set[str] = field(default_factory=set)
    """The ids of the users who have enabled the recurring task, and have neither paused it nor been suspended."""

    def note(self, tenant: Tenant, rows: Rows) -> None:
        """Add a user to `running` or remove the user, according to the user's schedule in `rows`."""
        is_enabled = rows.definition is not None and rows.definition.timing.is_loop
        if is_enabled and not rows.status.is_paused and not tenant.is_suspended:
            self.running.add(tenant.name)
        else:
            self.running.discard(tenant.name)


class Schedules:
    """The schedules of one shard's users."""

    def __init__(self, context: OwnerContext, *, tenants: Tenants, table: TaskTable, timers: Timers) -> None:
        self._context = context
        self._clock = context.clock
        self._tenants = tenants
        self._table = table
        self._timers = timers
        self.visits: dict[Tenant, dict[str, Visit]] = {}
        """The schedule evaluations in progress, by tenant and schedule name. A tenant without any is left out."""
        self.loop_users: dict[str, LoopUsers] = {}
        """By task name, the users for whom a cron job runs that task.

        `TaskNode.set_catalog` removes an entry when its cron job changes.
        """

    def forget(self, tenant: Tenant) -> None:
        """Abandon a user's schedule evaluations without a write, and remove the user from `loop_users`."""
        self.visits.pop(tenant, None)
        self.leave_loops(tenant)

    # Loops

    def users_of_loop(self, task: str) -> LoopUsers:
        """Return the users found so far for whom a cron job runs `task`. Call `read_loop_user` to find the rest."""
        if task not in self.loop_users:
            key = SCHEDULE_PREFIX + task
            self.loop_users[task] = LoopUsers(takewhile(lambda entry: entry.key == key, self._tenants.walk(key)))
        return self.loop_users[task]

    def read_loop_user(self, task: str, users: LoopUsers) -> bool:
        """Read the next user's schedule for `task` into `users`. Return False if no user is left.

        A schedule whose times differ from those of the cron job is evaluated again soon.
        """
        entry = next(users.unread, None)
        if entry is None:
            return False
        tenant = self._tenants.find(entry.user)
        if tenant and not tenant.is_suspended:  # Resuming visits every schedule.
            rows = self.read_rows(tenant, task)
            users.note(tenant, rows)
            if not decide.is_adopted(rows):
                self.touch(tenant, task)
        return True

    def leave_loops(self, tenant: Tenant) -> None:
        """Remove a suspended or erased user from every entry of `loop_users`."""
        for users in self.loop_users.values():
            users.running.discard(tenant.name)

    # Reading

    def read_rows(self, tenant: Tenant, name: str) -> Rows:
        """Return a schedule's stored definition and status, without pending writes.

        A schedule that follows a cron job gets the job's current times.
        """
        keys = [SCHEDULE_PREFIX + name, SCHEDULE_STATUS_PREFIX + name]
        items = {item.key: item for item in tenant.read(lambda reader: reader.get(tenant.name, keys))}
        definition = items.get(SCHEDULE_PREFIX + name)
        status = items.get(SCHEDULE_STATUS_PREFIX + name)
        rows = Rows(
            name=name,
            definition=ScheduleDefinition.FromString(definition.value) if definition else None,
            status=ScheduleStatus.FromString(status.value if status else b""),
            definition_version=definition.version if definition else 0,
            status_version=status.version if status else 0,
        )
        return follow_job(rows, self._context.catalog, self._clock.wall_ms())

    def final_record(self, tenant: Tenant, status: ScheduleStatus) -> Task | None:
        """Return the task record of a schedule's latest run if that has ended, or else None."""
        row = self._table.row(tenant, status.last_run.task_id)
        if row is None:  # It has been dropped.
            return Task(finished_unix_ms=status.last_run.claimed_unix_ms)
        task = self._table.current(tenant, row).task
        if task.state not in model.FINAL_STATES:
            return None
        return Task.FromString(task.SerializeToString())  # A copy, because the caller keeps it beyond this tick.

    # Timers

    def touch(self, tenant: Tenant, name: str, at_ms: int = 0) -> None:
        """Write a timer row that makes the scheduler evaluate a schedule at `at_ms`, or at once for 0."""
        tenant.put(decide.timer_key(name, at_ms), b"")
        self.on_timer_written(tenant, name, at_ms)

    def on_timer_written(self, tenant: Tenant, name: str, at_ms: int = 0) -> None:
        """Arm the tenant's timer for a schedule's new timer row."""
        visit = self.visits_of(tenant).get(name)
        if visit:
            visit.is_stale = True
        self._timers.arm(tenant, at_ms)

    # Visits

    def visits_of(self, tenant: Tenant) -> Mapping[str, Visit]:
        """Return the evaluations of a user's schedules that are in progress, by schedule name."""
        return self.visits.get(tenant, {})

    def start_visit(self, tenant: Tenant, name: str, fired: list[TimerKey]) -> None:
        """Request a job that evaluates a schedule. It cannot see pending writes, so it starts once they are durable."""
        self.visits.setdefault(tenant, {})[name] = Visit(fired)
        tenant.later(self._context.jobs.append, VisitSchedule(tenant, name))

    def end_visit(
        self, tenant: Tenant, rows: Rows, *, start_run: Callable[[], object] | None = None, retry_ms: int = 0
    ) -> None:
        """Store an evaluated schedule and its next timer, or evaluate it again if its rows have changed meanwhile.

        Args:
            start_run: Accepts the run that the visit has claimed. If it raises, the visit goes on and nothing changes.
            retry_ms: When to try a refused run again.
        """
        name = rows.name
        status = rows.status
        if name not in self.visits_of(tenant):  # Its user has been erased.
            return
        if name in self.loop_users:
            self.loop_users[name].note(tenant, rows)

        now_ms = self._clock.wall_ms()
        old_timer_ms = status.timer_unix_ms
        due_ms = retry_ms or decide.idle_until_ms(rows)
        # The status of a deleted schedule stays while its run is open, and for a while to show that run.
        is_gone = rows.definition is None and not decide.has_open_run(status) and not now_ms < due_ms < math.inf
        status.timer_unix_ms = 0 if is_gone or due_ms == math.inf else max(1, int(due_ms))
        verdict = tenant.evaluate(replace_rows(rows, rows.definition, None if is_gone else status))
        if isinstance(verdict, Accept):
            if start_run:
                start_run()
            tenant.apply(verdict)
            if old_timer_ms:
                self._timers.delete(tenant, TimerKey(old_timer_ms, TimerKind.SCHEDULE, name))
            self._close_visit(tenant, name, next_ms=status.timer_unix_ms)
        else:
            self._close_visit(tenant, name, next_ms=now_ms + CONFLICT_MS)
        self._timers.arm(tenant, now_ms)  # Timers of this schedule that came due meanwhile were passed over.

    def _close_visit(self, tenant: Tenant, name: str, *, next_ms: int) -> None:
        visit = self.visits[tenant].pop(name)
        if not self.visits[tenant]:
            del self.visits[tenant]
        for timer in visit.fired:
            self._timers.delete(tenant, timer)
        if next_ms:
            self.touch(tenant, name, next_ms)
        if visit.is_stale:
            self.touch(tenant, name)

    def claim_redrive(self, tenant: Tenant, task: Task) -> None:
        """Record a dead letter that is being redriven as its schedule's current run, so that no other run overlaps it.

        Raises:
            Refused: The schedule has an unfinished run.
            Overloaded: It is being changed.
        """
        key = SCHEDULE_STATUS_PREFIX + task.schedule
        status = ScheduleStatus.FromString(tenant.get(key) or b"")
        last_run = self._table.row(tenant, status.last_run.task_id) if status.last_run.task_id else None
        if last_run and self._table.current(tenant, last_run).task.state not in model.FINAL_STATES:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"did not redrive task {task.id}, because schedule {task.schedule!r} of user {task.user!r} has an "
                "unfinished run; any other tasks were redriven. Try again after that run, or drop the task",
            )
        decide.claim_redrive(status, task, self._clock.wall_ms())
        verdict = tenant.evaluate([Mutation(key=key, put=status.SerializeToString())])
        if not isinstance(verdict, Accept):
            raise Overloaded(f"schedule {task.schedule!r} is being changed; try again", retry_after_s=0.1)
        tenant.apply(verdict)


def names_of(tenant: Tenant) -> list[str]:
    """Return the names of a user's schedules, including those that are kept only to show their last run."""
    names = set()
    for prefix in (SCHEDULE_PREFIX, SCHEDULE_STATUS_PREFIX):
        for key in tenant.keys(prefix, 10 * STATUS_ROWS_MAX):
            names.add(key.removeprefix(prefix))
    return sorted(names)


def replace_rows(old: Rows, definition: ScheduleDefinition | None, status: ScheduleStatus | None) -> list[Mutation]:
    """Return the mutations that replace both rows of a schedule if neither has changed. None deletes a row."""
    return [
        _replace(SCHEDULE_PREFIX + old.name, definition, old.definition_version),
        _replace(SCHEDULE_STATUS_PREFIX + old.name, status, old.status_version),
    ]


def _replace(key: str, row: ScheduleDefinition | ScheduleStatus | None, version: int) -> Mutation:
    if row is None:
        return Mutation(key=key, delete=True, expected_version=version)
    return Mutation(key=key, put=row.SerializeToString(), expected_version=version)
