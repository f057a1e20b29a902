"""Erase the user in the middle of the other worlds' tasks, then run a new task under the old task's id."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any

from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.journal.layout import DONE, HEAD, OPEN
from worker_agent.tasks.journal.store import Journals

from coordinator.api.v1 import catalog_pb2
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.keys import GENERATION_KEY
from tests.sim.journal.messages import Conversation, MessageWorld
from tests.sim.journal.outbox import OutboxWorld
from tests.sim.journal.world import LONG_S, USER, Fault, Scenario, World
from tests.support.drivers.dispatcher import POOL
from worker_agent import Context
from worker_agent.tasks.dispatcher import records
from worker_agent.tasks.owner.lifecycle import SUCCEEDED
from worker_agent.users.rows import erase_step

NEW = "second"
CATALOG = catalog_pb2.Catalog(tasks={NEW: catalog_pb2.TaskDefinition(name=NEW, pool=POOL, attempts_max=10)})
ERASE_EVENTS = ("erase", "freeze executor, erase", "freeze dispatcher, erase", "cancel, erase")


class ErasureWorld(World):
    """Its event "erase" can follow another one, after a comma. If the old task is keyed, the new one comes at once."""

    def __init__(self, scenario: Scenario, faults: Iterable[Fault] = ()) -> None:
        super().__init__(scenario, faults)
        self._is_erasing = self._are_rows_erased = self._is_erased = False
        self._app.handlers.pop(NEW, None)
        self._app.task(name=NEW)(self._new_task)

    async def _new_task(self, ctx: Context, is_new: bool = False) -> None:
        """Also stands in for the delayed child of `OutboxWorld`."""
        await ctx.state.put("new" if is_new else "reminders", await ctx.state.keys())

    def _happen(self, event: str) -> None:
        first, _, last = event.rpartition(", ")
        if last != "erase":
            super()._happen(event)
        elif self._is_submitted and not self._is_erasing and not self._is_expiring:
            if first:
                super()._happen(first)
            self._is_erasing = True
            self._request(self._erase)

    async def _erase(self) -> None:
        """Do what the client does. Like an operator, the caller starts again after each error."""

        async def send(request: Any) -> Any:
            return await self.network.call(self.storage, "erase rows", partial(self._state.send, request))

        journals = Journals(send, self._clock)
        above = (await journals.generation(USER)).number
        while not self._is_erased:
            while not (generation := await erase_step(journals, USER, above)):
                pass
            self._are_rows_erased = True
            self._check_rows()
            work = partial(Dispatcher.erase_user, user=USER, generation=generation, wait_s=1)
            response = await self._ask("erase tasks", work)
            above, self._is_erased = max(above, response.generation_in_use), response.is_done
        self._stay_for(2 * LONG_S)
        self.storage.spawn(self._keep_submitting)

    async def _keep_submitting(self) -> None:
        """Submit the new task until it has run."""
        task = TaskSubmission(id=self._task.id, name=NEW, user=USER, arguments='{"is_new": true}', idempotency_key="k")
        if not self.scenario.is_keyed:  # Its journal would stop late writes even without generations.
            await asyncio.sleep(1.5 * LONG_S)
        while not self._is_expiring:
            if not self._has_new_result():
                self._request(partial(self._ask, "", lambda each: each.submit([task], CATALOG)))
            await asyncio.sleep(5)

    async def _follow(self, dispatcher: Dispatcher) -> None:
        """The output ends with the erasure."""

    def _has_new_result(self) -> bool:
        return (task := self._record()) is not None and (task.name, task.state) == (NEW, SUCCEEDED)

    def _check_rows(self) -> None:
        """Only the generation and what the new task writes may exist."""
        for item in self._shard.rows.scan(USER, "", "", 1000):
            is_new = self._is_erased and (item.key == "new" or item.key.startswith((HEAD, OPEN, DONE)))
            if item.key.startswith(HEAD):
                is_new &= item.key == HEAD + self._task.id and not JournalHead.FromString(item.value).steps
            if not is_new and item.key != GENERATION_KEY:
                self.network.errors.append(f"row {item.key!a} exists after the erasure")

    def _on_message(self, label: str) -> float:
        if self._are_rows_erased:
            self._check_rows()
        return super()._on_message(label)

    def _has_ended(self) -> bool:
        if not self._is_erasing:  # No fault has erased the user, so erase what has finished.
            if (task := self._record()) is None or task.finished_unix_ms:
                self._happen("erase")
            return False
        return self._has_new_result()

    def _check(self) -> None:
        self._check_rows()
        assert self._rows("new") == [b"[]"], "the new task saw old state, or ran twice"
        stored = [Task.FromString(row) for key, row in self.records.items() if key.startswith(("open/", "done/"))]
        assert [(task.id, task.name) for task in stored] == [(self._task.id, NEW)], "an erased record remains"
        assert not any(key.startswith(records.DEAD) for key in self.records)

    def _expire(self) -> None:
        super()._expire()
        assert not any(key.startswith((records.AGE, *records.TOTALS)) for key in self.records), "the index is wrong"


class OutboxErasureWorld(ErasureWorld, OutboxWorld):
    """The user also has a schedule and a delayed child."""


class MessageErasureWorld(ErasureWorld, MessageWorld):
    """The turn takes another message. None arrives later, because that would be a new task."""

    def __init__(self, scenario: Conversation, faults: Iterable[Fault] = ()) -> None:
        super().__init__(scenario, faults)
        self._has_sent_last = True
