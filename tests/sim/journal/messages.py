"""A serial turn and two more messages of its user, in the world of world.py."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.journal.layout import OPEN

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.common.model.errors import CoordinatorError
from coordinator.features.tasks.model import FINAL_STATES, ON_BUSY
from tests.sim.journal.world import RESTORE_EVENTS, USER, Fault, Scenario, World
from tests.support.drivers.dispatcher import POOL, submission
from worker_agent import App, Context
from worker_agent.tasks.dispatcher import records
from worker_agent.tasks.owner.lifecycle import FAILED, SUCCEEDED
from worker_agent.tasks.rpc import queries


@dataclass(frozen=True)
class Conversation(Scenario):
    """Message "b" is queued with the first turn, "a". Message "c" arrives during a turn's first step."""

    on_busy: str = "queue"
    sleep_s: float = 0
    """Every turn sleeps after it has written the history, which is a commit point."""
    cancels: str = "a"
    """The message that a cancellation is for."""


class MessageWorld(World):
    """Every turn takes what is pending and appends all its messages to the user's history."""

    def __init__(self, scenario: Conversation, faults: Iterable[Fault] = ()) -> None:
        super().__init__(scenario, faults)
        self.history: list[list[str]] = []
        """The messages of each committed turn."""
        self._catalog = catalog_pb2.Catalog(
            tasks={"work": catalog_pb2.TaskDefinition(name="work", pool=POOL, serial=True)}
        )
        self._app = App()
        self._app.task(name="work", serial=True)(self._handler())
        options: Any = {"priority": "P2", "user": USER, "attempts_max": scenario.attempts_max}
        self._sent = {text: submission(arguments=json.dumps({"text": text}), **options) for text in "abc"}
        self._sent["c"].on_busy = ON_BUSY[scenario.on_busy]
        self._task, self._submissions = self._sent["a"], [self._sent["a"], self._sent["b"]]
        self._cancelled = self._sent[scenario.cancels].id
        self._has_sent_last = self._has_streamed = False
        self._sleep_s = scenario.sleep_s

    def _handler(self) -> Callable[..., Awaitable[object]]:
        async def work(ctx: Context, text: str) -> list[str]:
            async def answer(texts: list[str]) -> None:
                await ctx.emit(texts)
                if not self._has_sent_last:
                    self._has_sent_last = True
                    self._request(partial(self._ask, "", lambda each: each.submit([self._sent["c"]], self._catalog)))
                    if self.scenario.first_event:
                        self.network.after(0.05, partial(self._happen, self.scenario.first_event))
                await asyncio.sleep(0.1)

            history = await ctx.state.get("history", [])
            texts = [text, *(each.arguments["text"] for each in await ctx.take_pending())]
            await ctx.step("answer", answer, texts)
            if self.scenario.fails_once and not self._has_failed:
                self._has_failed = True
                raise ConnectionError("try again")
            await ctx.state.put("history", [*history, texts])
            if self._sleep_s:
                await ctx.sleep(self._sleep_s)
            return texts

        return work

    def _records(self) -> dict[str, task_pb2.Task]:
        rows = (
            (text, self.records.get(prefix + each.id))
            for text, each in self._sent.items()
            for prefix in (records.OPEN, records.DONE)
        )
        return {text: task_pb2.Task.FromString(row) for text, row in rows if row}

    def _has_ended(self) -> bool:
        tasks = self._records()
        if "a" in tasks and tasks["a"].state == FAILED and self.scenario.is_replayed and not self._is_replayed:
            return super()._has_ended()
        if not self._has_streamed and not set(self.events) & set(RESTORE_EVENTS):
            return False
        return all(task.state in FINAL_STATES for task in tasks.values()) and not self._rows(OPEN)

    def _check(self) -> None:
        self.history = json.loads(b"".join(self._rows("history")) or "[]")
        answered, tasks = [text for turn in self.history for text in turn], self._records()
        assert len(answered) == len(set(answered)), f"a message was answered twice: {self.history}"
        for text, task in tasks.items():
            turn = next((turn for turn in self.history if text in turn), None)
            if task.state == SUCCEEDED:
                assert json.loads(task.result) == turn
            elif turn:
                assert self._sleep_s, f"{text} is in the history but has not succeeded"
                assert tasks.get(turn[0], task).state == task.state, f"{text} did not share its taker's outcome"
            elif not set(self.events) & set(RESTORE_EVENTS):
                assert task.failures >= task.attempts_max or task.id == self._cancelled, f"{text} was dropped"
        if not set(self.events) & set(RESTORE_EVENTS):
            assert len(tasks) == 2 + self._has_sent_last
            assert self._is_replayed or answered == sorted(answered), f"out of order: {self.history}"
            if tasks["b"].state == SUCCEEDED:
                assert list(self._output.values()) == [json.loads(tasks["b"].result)], "b's caller saw other output"

    async def _cancel(self, dispatcher: Dispatcher) -> None:
        if any(task.id == self._cancelled for task in self._records().values()):
            await dispatcher.cancel(self._cancelled)

    async def _follow(self, dispatcher: Dispatcher) -> None:
        """Stream the output of message "b"."""
        while not self._is_expiring:
            with suppress(CoordinatorError):
                async for response in queries.stream_task(dispatcher, self._sent["b"].id, self._position):
                    if self._dispatcher is not dispatcher:
                        return
                    self._has_streamed |= response.HasField("task")
                    for output in response.output:
                        assert output.index > self._position.index
                        self._position = output
                        for index in output.retracted:
                            self._output.pop(index, None)
                        if output.value:
                            self._output[output.index] = json.loads(output.value)
            await asyncio.sleep(0.01 if self._requests and not self._is_submitted else 1)
