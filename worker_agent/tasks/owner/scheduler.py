"""Visit schedules: carry out the decisions of coordinator/features/schedules/status.py.

A visit works on a copy of the schedule's rows and may wait several times. It changes nothing until
`Schedules.end_visit`, which checks that the rows are still the same.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleTiming
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, QuotaExceeded, UnknownTask
from coordinator.common.model.keys import SCHEDULE_STATUS_PREFIX
from coordinator.features.schedules import status as decide
from coordinator.features.schedules.loops import find_loop
from coordinator.features.schedules.model import check_definition
from coordinator.features.schedules.status import Rows
from worker_agent.tasks.owner import admission
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.schedules import STATUS_ROWS_MAX
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.rows import PAGE_ROWS

T = TypeVar("T")
VISITS_MAX = 128
"""Concurrent visits on one worker. Many users choose the same time."""
RETRY_MS_MIN = 200
RETRY_MS_MAX = 30_000
"""A run that was refused for lack of room is tried again when it is twice as late, within these bounds."""
QUOTA_RETRY_MS_MAX = 10 * RETRY_MS_MAX
_calendar_thread = ThreadPoolExecutor(1, thread_name_prefix="calendar")
_log = logging.getLogger(__name__)


class RunChecks(Protocol):
    """What a run must pass before it is accepted. Methods raise CoordinatorError."""

    async def check_arguments(self, submission: TaskSubmission) -> None:
        """Validate a submission against the newest catalog, and keep any blob with its arguments from being deleted."""

    async def charge(self, submission: TaskSubmission) -> None:
        """Count a submission against its user's quota."""


class Advanced(NamedTuple):
    """A schedule as it should be stored now."""

    rows: Rows
    run: TaskSubmission | None
    """The run that it has claimed."""


async def calculate(timing: ScheduleTiming, function: Callable[..., T], *args: Any) -> T:
    """Call a function that evaluates a timing. A cron expression may search decades, so it does so off the loop."""
    if not timing.cron:
        return function(*args)
    return await asyncio.get_running_loop().run_in_executor(_calendar_thread, function, *args)


class Scheduler:
    """Visits the schedules of one driver's owners."""

    def __init__(self, driver: Driver, checks: RunChecks, evaluate: Callable[..., Awaitable[Any]] = calculate) -> None:
        self._driver = driver
        self._checks = checks
        self._evaluate = evaluate
        self._visits = asyncio.Semaphore(VISITS_MAX)

    async def visit(self, owner: Owner, home: Home, name: str) -> None:
        """Take all the steps of a schedule that are due."""
        async with self._visits:
            rows, run = await self._advance(owner, home, name)
            if run is None:
                self._driver.apply(owner.schedules.end_visit, home, rows)
                return
            try:
                await self._checks.check_arguments(run)
                await self._checks.charge(run)
                start_run = partial(_start_run, owner, rows, run)
                self._driver.apply(partial(owner.schedules.end_visit, home, rows, start_run=start_run))
            except CoordinatorError as refusal:
                await self._end_refused(owner, home, name=name, refusal=refusal)

    async def _advance(self, owner: Owner, home: Home, name: str) -> Advanced:
        """Read a schedule, and take steps until it is idle or has claimed a run."""
        rows = self._driver.apply(owner.schedules.read_rows, home, name)
        status = rows.status  # The steps change it in place.
        while True:
            now_ms = owner.context.clock.wall_ms()
            if not decide.is_adopted(rows):
                rows = await self._adopt(home.user, rows)
                continue
            definition = rows.definition
            has_open_run = decide.has_open_run(status)
            ended_run = self._driver.apply(owner.schedules.final_record, home, status) if has_open_run else None
            if ended_run:
                await self._evaluate(status.timing, decide.finish, home.user, rows, ended_run)
            elif definition is None or decide.idle_until_ms(rows) > now_ms:
                return Advanced(rows, None)
            elif decide.is_spent(rows):
                rows = self._retire(home, rows)
            else:
                run = _next_run(home.user, rows, definition)
                run.id = owner.context.new_task_id(run)
                await self._evaluate(status.timing, decide.claim, home.user, rows, run.id, now_ms)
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

    def _retire(self, home: Home, rows: Rows) -> Rows:
        """Delete a schedule that has no further time. Its status stays for a while, unless the user has too many."""
        decide.retire(rows)
        status_keys = self._driver.apply(home.keys, SCHEDULE_STATUS_PREFIX, STATUS_ROWS_MAX + 1)
        if len(status_keys) > STATUS_ROWS_MAX:
            rows.status.Clear()
        return rows._replace(definition=None)

    async def _end_refused(self, owner: Owner, home: Home, *, name: str, refusal: CoordinatorError) -> None:
        """Fail a run that can never be accepted. Keep any other due."""
        now_ms = owner.context.clock.wall_ms()
        # The advice of UnknownTask names tasks that the user's token may not know of.
        problem = str(refusal).partition(";")[0] if isinstance(refusal, UnknownTask) else refusal
        reason = f"{type(refusal).__name__}: {problem}"
        rows, run = await self._advance(owner, home, name)  # The rows may have changed, so start again.
        retry_ms = 0
        if run is not None and isinstance(refusal, InvalidRequest | Forbidden):
            rows.status.last_run.task_id = ""
            failed = Task(state=task_pb2.TASK_STATE_FAILED, error=reason, finished_unix_ms=now_ms)
            await self._evaluate(rows.status.timing, decide.finish, home.user, rows, failed)
        elif run is not None:
            retry_ms = now_ms + _retry_delay_ms(refusal, late_ms=now_ms - rows.status.last_run.due_unix_ms)
            decide.note_error(rows.status, reason, now_ms)
            decide.make_due_again(rows)
            rows.status.ClearField("last_run")
            rows.status.runs -= 1
        self._driver.apply(partial(owner.schedules.end_visit, home, rows, retry_ms=retry_ms))


def _next_run(user: str, rows: Rows, definition: ScheduleDefinition) -> TaskSubmission:
    run = decide.submission(user, rows.name, definition)
    run.idempotency_key += f"/{definition.changed_unix_ms}/{rows.status.next_unix_ms}/{rows.status.runs}"
    return run


def _start_run(owner: Owner, rows: Rows, run: TaskSubmission) -> None:
    # A schedule that a stateless instance has written has no more rights than that instance.
    if rows.definition and rows.definition.instance_pool:
        context = owner.context
        admission.check_instance(
            run.name, pool=rows.definition.instance_pool, catalog=context.catalog, settings=context.settings
        )
    owner.accept(run)


def _retry_delay_ms(refusal: CoordinatorError, *, late_ms: int) -> int:
    delay_ms = min(max(late_ms, RETRY_MS_MIN), RETRY_MS_MAX)
    if isinstance(refusal, QuotaExceeded):
        return max(delay_ms, min(round(1000 * refusal.retry_after_s), QUOTA_RETRY_MS_MAX))
    return delay_ms


async def sync_loop(driver: Driver, owner: Owner, task: str) -> int:
    """Visit the schedules of a loop whose job has new times, and return how many users the loop runs for."""
    if find_loop(owner.context.catalog, task) is None:
        return 0
    loop_users = owner.schedules.loop_users
    if task not in loop_users:
        loop_users[task] = set(owner.homes.by_name)
    users = loop_users[task]

    def sync(user: str) -> bool:
        """Return whether the loop runs for a user."""
        home = owner.homes.by_name.get(user)
        if home is None or home.is_suspended or home.generation.is_erasing:
            users.discard(user)  # Resuming visits every schedule.
            return False
        rows = owner.schedules.read_rows(home, task)
        if rows.definition is None or not rows.definition.timing.is_loop:
            users.discard(user)
            return False
        if not decide.is_adopted(rows):
            owner.schedules.touch(home, task)
        return not rows.status.is_paused

    count = 0
    for number, user in enumerate(list(users), 1):
        if driver.apply(sync, user):
            count += 1
        if number % PAGE_ROWS == 0:
            await asyncio.sleep(0)
    loop_users[task] = {*users}  # A set that once had every user would keep that size.
    return count
