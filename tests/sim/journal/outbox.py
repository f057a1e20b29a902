"""A turn that commits a schedule and a delayed child, on the shipped timers and schedule service.

The schedule's runs last longer than its interval, and the second one deletes it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from copy import copy
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from worker_agent.tasks.journal.layout import HEAD
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.schedule_service import ScheduleService
from worker_agent.tasks.timers.host import Timers
from worker_agent.tasks.timers.layout import DEFINITION, OUTBOX

from coordinator.api.v1 import catalog_pb2, schedule_pb2
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import SubmitOutcome, Task, TaskSubmission
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import TIMER_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.errors import error_of_detail
from coordinator.features.tasks import model
from tests.sim.journal.network import Process
from tests.sim.journal.world import LONG_S, USER, Fault, Scenario, World
from tests.support.drivers.dispatcher import PARTITION, POOL
from tests.support.fakes.grants import KEYS
from tests.support.fakes.state import FakeHost
from worker_agent import Context
from worker_agent.tasks.dispatcher import records
from worker_agent.tasks.owner.lifecycle import SUCCEEDED
from worker_agent.tasks.rpc import queries

CHILD, RUN = "second", "chat"
CATALOG = catalog_pb2.Catalog(
    tasks={name: catalog_pb2.TaskDefinition(name=name, pool=POOL, attempts_max=10) for name in ("work", CHILD, RUN)}
)
DELAY_S, EVERY_S, RUN_S = 5, 2, 3
TIMER_EVENTS = ("kill primary", "freeze primary", "pause and resume", "delete and create")


class OutboxWorld(World):
    """With `fails_once` and one attempt, the turn fails."""

    SLOTS = 4

    def __init__(self, scenario: Scenario, faults: Iterable[Fault] = ()) -> None:
        super().__init__(scenario, faults)
        self.catalog = SimpleNamespace(get=mock.AsyncMock(return_value=CATALOG))
        self._returned_at_s = math.inf
        self._started_runs: set[str] = set()
        self._app.task(name=CHILD)(self._child)
        self._app.task(name=RUN)(self._scheduled_run)
        self._start_primary()

    # The tasks

    def _handler(self) -> Callable[..., Awaitable[int]]:
        async def work(ctx: Context) -> int:
            await ctx.submit(CHILD, delay_s=DELAY_S)
            await ctx.schedule("beat", RUN, every_s=EVERY_S)
            await ctx.state.put("count", await ctx.state.get("count", 0) + 1)
            if self.scenario.fails_once and not self._has_failed:
                self._has_failed = True
                raise ConnectionError("try again")
            self._returned_at_s = min(self._returned_at_s, self._clock.monotonic())
            return 0

        return work

    async def _child(self, ctx: Context) -> None:
        if not self._rows("count") or self._clock.monotonic() < self._returned_at_s + DELAY_S - 0.002:
            self.network.errors.append("the child ran early, or without its parent's commit")
        await ctx.state.put("reminders", await ctx.state.get("reminders", 0) + 1)

    async def _scheduled_run(self, ctx: Context) -> None:
        self._started_runs.add(ctx.task_id)
        if sum(map(self._is_unfinished, self._started_runs)) > 1:
            self.network.errors.append("two runs overlap")
        await asyncio.sleep(RUN_S)
        await ctx.state.put("ticks", ticks := await ctx.state.get("ticks", 0) + 1)
        if ticks >= 2:
            await ctx.unschedule("beat")

    # Checks

    def _is_unfinished(self, task_id: str) -> bool:
        """A run ends with the outcome in its journal. Its record may follow later."""
        head = JournalHead.FromString(b"".join(self._rows(HEAD + task_id)))
        return records.OPEN + task_id in self.records and head.state != SUCCEEDED

    def _has_ended(self) -> bool:
        is_queued = any(key.startswith(records.OPEN) for key in self.records)
        return self._record() is not None and not is_queued and not self._rows(TIMER_PREFIX)

    def _check(self) -> None:
        task = self.outcome = self._record()
        assert task
        has_committed = task.state == SUCCEEDED
        assert self._rows("count") == self._rows("reminders") == [b"1"] * has_committed
        ticks = int(b"".join(self._rows("ticks")) or 0)
        if "delete and create" in self.events:  # It may have brought the schedule back.
            assert 2 <= ticks <= 2 + 2 * len(self.events)
        else:
            assert ticks == 2 * has_committed

    # The shard's primary

    def _start_primary(self) -> None:
        process = self._primary = Process(self.network, "primary")

        async def send(request: Any) -> Any:
            key = request.mutations[0].key if hasattr(request, "mutations") else ""
            label = "ack" if key.startswith(OUTBOX) else "status" if key.startswith(DEFINITION) else "timer read"
            return await self.network.call(self.storage, label, partial(self._state.send, request))

        # A frozen primary still believes that it serves the shard when it continues.
        timers = Timers(FakeHost(self._shard), Journals(send, self._clock), cast(Any, self), lambda: KEYS.task_id_key)
        self._state.core.on_write = lambda user, keys: process.loop.call_soon(timers.on_write, user, keys)
        process.spawn(timers.run)

    def _happen(self, event: str) -> None:
        if event not in TIMER_EVENTS:
            super()._happen(event)
        elif "primary" in event:
            self._primary.freeze(LONG_S if "freeze" in event else math.inf)
            self._stay_for(LONG_S if "freeze" in event else 1)
            self._start_primary()
        elif self._rows(DEFINITION):
            self.events.append(event)
            self._request(partial(self._change_schedule, event))

    async def _change_schedule(self, event: str) -> None:
        service = ScheduleService(Journals(self._state.send, self._clock), cast(Any, self), cast(Any, None))
        service._scope = mock.AsyncMock(return_value=Scope())  # type: ignore[method-assign]
        context: Any = None

        async def change(action: schedule_pb2.ScheduleAction.ValueType) -> None:
            request = schedule_pb2.ChangeSchedulesRequest(user=USER, name="beat", action=action)
            await service.ChangeSchedules(request, context)
            await asyncio.sleep(0.1)

        if event == "pause and resume":
            await change(schedule_pb2.SCHEDULE_ACTION_PAUSE)
            await change(schedule_pb2.SCHEDULE_ACTION_RESUME)
        else:
            await change(schedule_pb2.SCHEDULE_ACTION_DELETE)
            request = schedule_pb2.PutScheduleRequest(user=USER, name="beat")
            request.definition.task, request.definition.timing.every_ms = RUN, 1000
            await service.PutSchedule(request, context)

    # The router

    def on_behalf_of(self, credential: object) -> OutboxWorld:
        return self

    async def submit(self, submission: TaskSubmission) -> SubmitOutcome:
        (outcome,) = await self.submit_many([submission])
        if isinstance(outcome, CoordinatorError):
            raise outcome
        return outcome

    async def submit_many(self, submissions: Sequence[TaskSubmission]) -> list[SubmitOutcome | CoordinatorError]:
        (task,) = map(copy, submissions)
        task.id = task.id or model.new_task_id(task, PARTITION, KEYS.task_id_key)
        if task.is_check:
            return [SubmitOutcome(id=task.id)]
        try:
            label = "fire" if task.is_scheduled else "forward"
            (outcome,) = await self._ask(label, lambda each: each.submit([task], CATALOG))
        except CoordinatorError as error:
            return [error]
        return [error_of_detail(outcome.error) if outcome.HasField("error") else outcome]

    async def cancel(self, task_id: str) -> None:
        await self._ask("", lambda each: each.cancel(task_id))

    async def stages(self, task_id: str) -> list[Task]:
        return [await self.get(task_id)]

    async def get(self, task_id: str) -> Task:
        return await self._ask("poll", lambda each: queries.get_task(each, task_id))
