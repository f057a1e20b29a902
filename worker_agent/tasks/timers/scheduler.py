"""Carry out the next step of a schedule. Each step ends with one conditional write, which triggers the next."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Protocol, TypeVar

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.schedule_pb2 import ScheduleStatus, ScheduleTiming
from coordinator.api.v1.state_pb2 import Item, Mutation, ReadRequest, WriteRequest
from coordinator.api.v1.task_pb2 import SubmitOutcome, Task, TaskSubmission
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    TaskNotFound,
    UnknownTask,
    UserErased,
    VersionConflict,
)
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.common.rpc.masters import new_request_id
from coordinator.features.schedules import status as decide
from coordinator.features.schedules.model import check_definition
from coordinator.features.schedules.status import Rows
from coordinator.features.tasks import model
from worker_agent.state.generation import being_erased
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.layout import DEFINITION, STATUS, parse_rows, replace_rows

T = TypeVar("T")

SEAL_AHEAD_MS = 86_400_000
"""The seal of an abandoned claim covers every submission of it that arrives within this time."""
STATUS_ROWS_MAX = 300
"""Beyond this many, a user's one-time schedules are forgotten as soon as they have run."""

_calendar_thread = ThreadPoolExecutor(1, thread_name_prefix="calendar")
_log = logging.getLogger(__name__)


class Catalogs(Protocol):
    """The catalog cache."""

    async def get(self, is_complete: Callable[[catalog_pb2.Catalog], bool]) -> catalog_pb2.Catalog: ...


class Queues(Protocol):
    """The part of the task router that timers use."""

    @property
    def catalog(self) -> Catalogs: ...

    async def submit_many(self, submissions: Sequence[TaskSubmission]) -> list[SubmitOutcome | CoordinatorError]: ...

    async def get(self, task_id: str) -> Task: ...


async def calculate(timing: ScheduleTiming, function: Callable[..., T], *args: Any) -> T:
    """Call a function that evaluates a timing. A cron expression may search decades, so it does so off the loop."""
    if not timing.cron:
        return function(*args)
    return await asyncio.get_running_loop().run_in_executor(_calendar_thread, function, *args)


async def read_rows(journals: Journals, user: str, name: str) -> Rows:
    """Read a schedule."""
    request = ReadRequest(user=user, keys=[DEFINITION + name, STATUS + name, GENERATION_KEY], include_hidden=True)
    items = {item.key: item for item in (await journals.send(request)).items}
    generation = UserGeneration.FromString(items.get(GENERATION_KEY, Item()).value)
    if generation.is_erasing:
        raise being_erased(user)
    return parse_rows(name, items)._replace(generation=generation.number)


async def write_rows(
    journals: Journals, user: str, mutations: Sequence[Mutation], request_id: str = "", *, generation: int | None = None
) -> None:
    """Write hidden rows atomically. Raises VersionConflict and the other errors of the state client."""
    request_id = request_id or new_request_id()
    await journals.send(
        WriteRequest(user=user, mutations=mutations, request_id=request_id, include_hidden=True, generation=generation)
    )


class Scheduler:
    """Advances schedules. `count_statuses` returns a user's number of status rows."""

    def __init__(self, journals: Journals, queues: Queues, count_statuses: Callable[[str], int]) -> None:
        self._journals = journals
        self._queues = queues
        self._count_statuses = count_statuses

    async def advance(self, user: str, name: str, secret: bytes) -> float:
        """Take one step, and return when to call again if nothing is written. Raises CoordinatorError; retry then."""
        rows = await read_rows(self._journals, user, name)
        definition, status, now_ms = rows.definition, rows.status, self._journals.clock.wall_ms()
        if (until_ms := decide.idle_until_ms(rows)) > now_ms:
            return until_ms
        if not decide.is_adopted(rows):
            try:
                if definition is not None:
                    await calculate(definition.timing, check_definition, definition)
                await calculate((definition or status).timing, decide.adopt, user, rows)
            except InvalidRequest as error:  # Only a faulty instance writes such a row.
                _log.error("deleting the invalid schedule %r of user %r: %s", name, user, error)
                definition = None
        elif decide.has_open_run(status):
            if not status.last_run.is_queued:
                await self._submit(user, rows)
            elif now_ms < (poll_ms := status.last_run.claimed_unix_ms + decide.POLL_MS_MIN // 2):
                return poll_ms
            elif task := await final_record(self._journals, self._queues, user, status):
                await calculate(status.timing, decide.finish, user, rows, task)
            else:
                return await calculate(status.timing, decide.poll_at_ms, user, rows, now_ms)
        elif definition is None or (decide.is_spent(rows) and self._count_statuses(user) > STATUS_ROWS_MAX):
            await write_rows(self._journals, user, replace_rows(rows, None, None))
            return math.inf
        elif decide.is_spent(rows):
            decide.retire(rows)
            definition = None
        else:
            await self._claim(user, rows, secret)
        await write_rows(self._journals, user, replace_rows(rows, definition, status))
        return math.inf

    async def _claim(self, user: str, rows: Rows, secret: bytes) -> None:
        assert rows.definition is not None
        status, submission = rows.status, decide.submission(user, rows.name, rows.definition)
        catalog = await self._queues.catalog.get(lambda catalog: model.defines_all(catalog, [submission]))
        # After a restore, the same claim finds the task that it has already submitted.
        submission.idempotency_key += f"/{rows.definition.changed_unix_ms}/{status.next_unix_ms}/{status.runs}"
        now_ms = self._journals.clock.wall_ms()
        try:
            task_id = model.new_task_id(submission, model.choose_partition(submission, catalog), secret)
        except UnknownTask as error:
            await calculate(status.timing, decide.claim, user, rows, "", now_ms)
            await self._fail(user, rows, error)
        else:
            await calculate(status.timing, decide.claim, user, rows, task_id, now_ms)

    async def _submit(self, user: str, rows: Rows) -> None:
        """Submit the claimed run, or give it up if the schedule has been changed or paused since."""
        status, run = rows.status, rows.status.last_run
        refusal: CoordinatorError | None = None
        if rows.definition is not None and decide.is_current(rows) and not status.is_paused:
            submission = decide.submission(user, rows.name, rows.definition)
            submission.id, submission.generation = run.task_id, rows.generation
            (outcome,) = await self._queues.submit_many([submission])
            if not isinstance(outcome, CoordinatorError):
                run.is_queued, run.error = True, ""
                return
            if not isinstance(refusal := outcome, InvalidRequest):
                if run.error:
                    raise outcome
                decide.note_error(status, f"{type(outcome).__name__}: {outcome}", self._journals.clock.wall_ms())
                return
        if not await self._withdraw(user, run.task_id, rows.generation):
            run.is_queued, run.error = True, ""
        elif refusal:
            await self._fail(user, rows, refusal)
        else:
            decide.make_due_again(rows)
            status.ClearField("last_run")

    async def _withdraw(self, user: str, task_id: str, generation: int) -> bool:
        """Make sure that a claimed run never starts. Return False if an earlier try has already queued it."""
        try:
            await self._queues.get(task_id)
        except TaskNotFound:
            task = Task(id=task_id, user=user, run_unix_ms=self._journals.clock.wall_ms() + SEAL_AHEAD_MS)
            task.closing_state, task.error = task_pb2.TASK_STATE_CANCELLED, "its schedule was changed"
            task.generation = generation
            return (await self._journals.seal(task)).state != task_pb2.TASK_STATE_SUCCEEDED
        return False

    async def _fail(self, user: str, rows: Rows, refusal: CoordinatorError) -> None:
        # The advice of UnknownTask names tasks that the user's token may not know of.
        reason = str(refusal).partition(";")[0] if isinstance(refusal, UnknownTask) else refusal
        task = Task(state=task_pb2.TASK_STATE_FAILED, error=f"{type(refusal).__name__}: {reason}")
        task.finished_unix_ms, rows.status.last_run.task_id = self._journals.clock.wall_ms(), ""
        await calculate(rows.status.timing, decide.finish, user, rows, task)


async def final_record(journals: Journals, queues: Queues, user: str, status: ScheduleStatus) -> Task | None:
    """Return how the queued run has ended, or None if it has not."""
    run = status.last_run
    try:
        task = await queues.get(run.task_id)
        return task if decide.has_ended(status, task, journals.clock.wall_ms()) else None
    except TaskNotFound:
        head, fence = await journals.head(Address.of(run.task_id, user))
    if head.state:
        return Task(state=head.state, error=head.error, finished_unix_ms=head.finished_unix_ms)
    # The collector queues an open journal again. Otherwise the record has expired, or a restore has lost it.
    return None if fence else Task(finished_unix_ms=run.claimed_unix_ms)


async def claim_replay(journals: Journals, queues: Queues, task: Task) -> bool:
    """Make a dead run the open run of its schedule, even a deleted one. Return False if another is unfinished.

    Raises:
        UserErased: The run's generation has ended.
    """
    while True:
        rows = await read_rows(journals, task.user, task.schedule)
        if task.generation < rows.generation:
            raise UserErased.of(task.user)
        if decide.has_open_run(status := rows.status):
            if not status.last_run.is_queued or not (ended := await final_record(journals, queues, task.user, status)):
                return False
            await calculate(status.timing, decide.finish, task.user, rows, ended)
        decide.claim_replay(status, task, journals.clock.wall_ms())
        with suppress(VersionConflict):
            # A deleted schedule has no rows, so their versions do not show an erasure since the read.
            await write_rows(
                journals, task.user, replace_rows(rows, rows.definition, status), generation=task.generation
            )
            return True
