"""Evaluate (*visit*) schedules, and carry out the decisions of coordinator/apps/schedules/status.py.

A visit works on a copy of the schedule's rows and may wait several times. It changes nothing until
`Schedules.end_visit`, which checks that the rows are still the same.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from functools import partial
from typing import Any, NamedTuple, Protocol

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleRun, ScheduleTiming
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.apps.schedules import status as decide
from coordinator.apps.schedules.model import check_definition
from coordinator.apps.schedules.status import Rows
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    QueueFull,
    QuotaExceeded,
    UserSuspended,
)
from coordinator.common.model.keys import SCHEDULE_PREFIX, SCHEDULE_STATUS_PREFIX
from coordinator.fleet.tasks.model import RECURRING_PRIORITY, declared_priority
from worker_agent.cluster.state.walks import WalkThrottle
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.owner import validation
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.loops import find_loop
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.schedules import STATUS_ROWS_MAX
from worker_agent.tasks.owner.spreading import Pacer
from worker_agent.tasks.owner.store.tenant import Tenant

VISITS_MAX = 128
"""The most schedules that one worker evaluates concurrently. Many users' schedules are due at the same time."""
RETRY_MS_MIN = 200
RETRY_MS_MAX = 30_000
"""Bounds of the retry delay of a scheduled run that a limit has refused. The delay equals how late the run is."""
QUOTA_RETRY_MS_MAX = 10 * RETRY_MS_MAX
_calendar_thread = ThreadPoolExecutor(1, thread_name_prefix="calendar")
_log = logging.getLogger(__name__)


class RunChecks(Protocol):
    """The argument and quota checks of a schedule's run before it is accepted. Methods raise CoordinatorError."""

    async def check_arguments(self, submission: TaskSubmission) -> None:
        """Validate a submission against the newest catalog, and keep any blob with its arguments from being deleted."""

    async def charge(self, submission: TaskSubmission) -> None:
        """Count a submission against its user's quota."""


class Advanced(NamedTuple):
    """The result of evaluating a schedule: its updated rows, not yet stored, and any run to start."""

    rows: Rows
    run: TaskSubmission | None
    """The submission of the run that is due, which `rows.status` already records, or None."""


async def calculate[T](timing: ScheduleTiming, function: Callable[..., T], *args: Any) -> T:
    """Return `function(*args)`, computed in a thread if `timing` is a cron expression, which may search decades."""
    if not timing.cron:
        return function(*args)
    return await asyncio.get_running_loop().run_in_executor(_calendar_thread, function, *args)


class Scheduler:
    """Evaluates a worker's schedules and starts their runs. Without a `pacer`, a run starts as soon as it is due."""

    def __init__(
        self,
        driver: Driver,
        checks: RunChecks,
        evaluate: Callable[..., Awaitable[Any]] = calculate,
        *,
        pacer: Pacer | None = None,
    ) -> None:
        self._pacer = pacer
        self._driver = driver
        self._checks = checks
        self._evaluate = evaluate
        self._visits = asyncio.Semaphore(VISITS_MAX)

    async def visit(self, owner: Owner, tenant: Tenant, name: str) -> None:
        """Evaluate a schedule: apply edits, record a finished run, start a run that is due, and set the next timer."""
        async with self._visits:
            rows = self._driver.apply(owner.schedules.read_rows, tenant, name)
            if self._pacer is None or not decide.is_recurrence_due(rows, owner.context.clock.wall_ms()):
                await self._take_steps(owner, tenant, rows)
                return
        # This wait is outside the limit of visits, so that one-time schedules and edits pass it.
        # With a group for each task and class, a heartbeat does not wait for everybody's greeting either.
        assert rows.definition is not None
        await self._pacer.wait(group=(rows.definition.task, rows.definition.priority))
        async with self._visits:
            rows = self._driver.apply(owner.schedules.read_rows, tenant, name)  # It may have been paused or deleted.
            await self._take_steps(owner, tenant, rows)

    async def visit_all(self, owner: Owner) -> None:
        """Set an immediate timer for every schedule in an owner's shard, so that each is evaluated again."""
        throttle = WalkThrottle()
        definitions = owner.tenants.walk(SCHEDULE_PREFIX)
        while self._driver.apply(_touch_next, owner, definitions):
            await throttle.step()

    async def _take_steps(self, owner: Owner, tenant: Tenant, rows: Rows) -> None:
        """Bring a schedule's status up to date, and store it together with any run that is due."""
        rows, run = await self._advance(owner, tenant, rows)
        if run is None:
            self._driver.apply(owner.schedules.end_visit, tenant, rows)
            return
        try:
            await self._checks.check_arguments(run)
            await self._checks.charge(run)
            start_run = partial(_start_run, owner, rows, run)
            self._driver.apply(partial(owner.schedules.end_visit, tenant, rows, start_run=start_run))
        except CoordinatorError as refusal:
            await self._end_refused(owner, tenant, run, refusal)

    async def _advance(self, owner: Owner, tenant: Tenant, rows: Rows) -> Advanced:
        """Update a copy of a schedule's rows until nothing more is due or a run must start. Store nothing."""
        status = rows.status  # The steps change it in place.
        while True:
            now_ms = owner.context.clock.wall_ms()
            if not decide.is_adopted(rows):
                rows = await self._adopt(tenant.user, rows)
                continue
            if now_ms < owner.context.time_reached_ms:
                await self._evaluate(status.timing, decide.rewind, tenant.user, rows, now_ms)
            definition = rows.definition
            has_open_run = decide.has_open_run(status)
            ended_run = self._driver.apply(owner.schedules.final_record, tenant, status) if has_open_run else None
            if ended_run:
                await self._evaluate(status.timing, decide.finish, tenant.user, rows, ended_run)
            elif definition is None or decide.idle_until_ms(rows) > now_ms:
                return Advanced(rows, None)
            elif decide.is_spent(rows):
                rows = self._retire(tenant, rows)
            else:
                run = _next_run(tenant.user, rows, definition, owner.context.catalog)
                run.id = owner.context.new_task_id(run)
                await self._evaluate(status.timing, decide.claim, tenant.user, rows, run.id, now_ms)
                return Advanced(rows, run)

    async def _adopt(self, user: str, rows: Rows) -> Rows:
        """Bring a status up to date with a definition that was replaced or deleted."""
        definition = rows.definition
        try:
            if definition is not None:
                await self._evaluate(definition.timing, check_definition, definition)
            await self._evaluate((definition or rows.status).timing, decide.adopt, user, rows)
        except InvalidRequest as error:  # Only a faulty instance writes such a row.
            _log.error("deleting the invalid schedule %r of user %r: %s", rows.name, user, error)
            return rows._replace(definition=None)
        return rows

    def _retire(self, tenant: Tenant, rows: Rows) -> Rows:
        """Delete a schedule that has no further time. Its status stays for a while, unless the user has too many."""
        decide.retire(rows)
        status_keys = self._driver.apply(tenant.keys, SCHEDULE_STATUS_PREFIX, STATUS_ROWS_MAX + 1)
        if len(status_keys) > STATUS_ROWS_MAX:
            rows.status.Clear()
        return rows._replace(definition=None)

    async def _end_refused(
        self, owner: Owner, tenant: Tenant, refused: TaskSubmission, refusal: CoordinatorError
    ) -> None:
        """Store a schedule whose run was refused. An invalid or forbidden run is a dead letter; retry any other."""
        now_ms = owner.context.clock.wall_ms()
        rows = self._driver.apply(owner.schedules.read_rows, tenant, refused.schedule)  # They may have changed.
        previous_run = copy(rows.status.last_run)
        rows, run = await self._advance(owner, tenant, rows)
        if run is None:
            self._driver.apply(owner.schedules.end_visit, tenant, rows)
            return

        reason = validation.describe_refusal(refusal)
        is_final = isinstance(refusal, InvalidRequest | Forbidden) and not isinstance(refusal, UserSuspended)
        is_replaced = run.id != refused.id  # The new definition has not been checked.
        if not is_final or is_replaced or not self._driver.apply(_has_room, owner, tenant):
            retry_ms = now_ms + _retry_delay_ms(refusal, late_ms=now_ms - rows.status.last_run.due_unix_ms)
            decide.note_error(rows.status, reason, now_ms)
            decide.make_due_again(rows)
            rows.status.ClearField("last_run")
            rows.status.runs -= 1
            self._driver.apply(partial(owner.schedules.end_visit, tenant, rows, retry_ms=retry_ms))
            return

        failed = Task(state=task_pb2.TASK_STATE_FAILED, error=reason, finished_unix_ms=now_ms)
        await self._evaluate(rows.status.timing, decide.finish, tenant.user, rows, failed)
        self._driver.apply(
            partial(_end_as_dead_letter, owner, tenant, rows, run=run, refusal=refusal, previous_run=previous_run)
        )


def _has_room(owner: Owner, tenant: Tenant) -> bool:
    """Return whether a user has space for another dead letter."""
    try:
        owner.tenants.check_bytes(tenant, validation.AWAITED_SIGNAL_SHARES)
    except QueueFull:
        return False
    return True


def _end_as_dead_letter(
    owner: Owner,
    tenant: Tenant,
    rows: Rows,
    *,
    run: TaskSubmission,
    refusal: CoordinatorError,
    previous_run: ScheduleRun,
) -> None:
    """End a visit whose run cannot start. One dead letter stands for all such times in a row, as after an outage."""
    assert rows.definition is not None
    last_run = rows.status.last_run
    is_same_definition = previous_run.definition_digest == last_run.definition_digest
    previous = owner.table.row(tenant, previous_run.task_id) if is_same_definition else None
    if previous and previous.HasField("unadmitted"):
        last_run.task_id = previous_run.task_id
        owner.schedules.end_visit(tenant, rows)
        return
    store = partial(owner.acceptance.accept_as_dead_letter, run, refusal, instance_pool=rows.definition.instance_pool)
    owner.schedules.end_visit(tenant, rows, start_run=store)


def _touch_next(owner: Owner, definitions: Iterator[IndexedKey]) -> bool:
    """Set an immediate timer for the next schedule in `definitions`. Return False if there is none."""
    entry = next(definitions, None)
    if entry is None:
        return False
    tenant = owner.tenants.find(entry.user)
    if tenant:
        owner.schedules.touch(tenant, entry.key.removeprefix(SCHEDULE_PREFIX))
    return True


def _next_run(user: str, rows: Rows, definition: ScheduleDefinition, catalog: Catalog) -> TaskSubmission:
    run = decide.submission(user, rows.name, definition)
    is_recurring = not definition.timing.at_unix_ms
    if is_recurring and not run.priority and not declared_priority(catalog, run.name):
        run.priority = RECURRING_PRIORITY
    run.idempotency_key += f"/{definition.changed_unix_ms}/{rows.status.next_unix_ms}/{rows.status.runs}"
    return run


def _start_run(owner: Owner, rows: Rows, run: TaskSubmission) -> None:
    # A schedule that a stateless instance has written has no more rights than that instance.
    if rows.definition and rows.definition.instance_pool:
        context = owner.context
        validation.check_instance(
            run.name, pool=rows.definition.instance_pool, catalog=context.catalog, settings=context.settings
        )
    owner.accept(run)


def _retry_delay_ms(refusal: CoordinatorError, *, late_ms: int) -> int:
    delay_ms = min(max(late_ms, RETRY_MS_MIN), RETRY_MS_MAX)
    if isinstance(refusal, QuotaExceeded):
        return max(delay_ms, min(round(1000 * refusal.retry_after_s), QUOTA_RETRY_MS_MAX))
    return delay_ms


async def sync_loop(driver: Driver, owner: Owner, task: str) -> int:
    """Apply the current times of a task's cron job to the users' schedules that follow it (see loops.py).

    Return the number of users in the owner's shard for whom the task runs.
    """
    if find_loop(owner.context.catalog, task) is None:
        return 0
    users = owner.schedules.users_of_loop(task)
    throttle = WalkThrottle()
    while not owner.is_closed and driver.apply(owner.schedules.read_loop_user, task, users):
        await throttle.step()
    return len(users.running)
