"""Read a task's output from its journal for one caller."""

from __future__ import annotations

import json

from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task, TaskOutput
from coordinator.common.model.errors import TaskNotFound
from worker_agent.tasks.journal.layout import OUTPUTS, RETRACTIONS, Address
from worker_agent.tasks.journal.store import Journals

VOID_MAX = 500_000
"""Keeps the retraction of a taker's output within one message."""


class OutputReader:
    """Leaves out values that were retracted before it started, and retractions of values that it left out."""

    def __init__(self, journals: Journals, task: Task, after: TaskOutput) -> None:
        self._journals = journals
        self._address = Address.of(task.id, task.user)
        self._stage = task.pipeline.stage
        self._offset = 0
        """What the caller's positions add to the journal's."""
        self._head = JournalHead()
        self._skipped: set[int] = set()
        self._is_past = after.stage > self._stage
        self.index = after.index if after.stage == self._stage else 0
        """The last entry that was read."""

    def follow(self, task: Task) -> TaskOutput | None:
        """Read from the task's taker while it has one. Return a retraction of the output of earlier takers."""
        address = Address.of(task.taker_id or task.id, task.user)
        if (address, task.output_offset) == (self._address, self._offset):
            return None
        position = self._offset + self.index
        has_void_output = self.index and position < task.output_offset
        void = range(self._offset + 1, position + 1)[:VOID_MAX] if has_void_output else ()
        self._address, self._offset, self._head, self._skipped = address, task.output_offset, JournalHead(), set()
        self.index = max(0, position - self._offset)
        return TaskOutput(stage=self._stage, index=self._offset, retracted=void) if void else None

    async def read(self) -> list[TaskOutput]:
        """Return the next page; empty if there is nothing new. Raises the errors of the state client."""
        if self._is_past:
            return []
        if not self._head.token:
            await self._start()
        output: list[TaskOutput] = []
        while not output and (page := await self._journals.read(self._address, self._head, OUTPUTS, self.index)):
            self.index = page[-1].index
            for entry in page:
                position = self._offset + entry.index
                if entry.kind == "retraction":
                    if seen := [self._offset + each for each in json.loads(entry.value) if each not in self._skipped]:
                        output.append(TaskOutput(stage=self._stage, index=position, retracted=seen))
                elif entry.index not in self._skipped:
                    output.append(TaskOutput(stage=self._stage, index=position, value=entry.value))
        return output

    def check_complete(self, finished: Task) -> None:
        """Raise TaskNotFound if the journal ended before all of a finished task's output was read."""
        if not self._is_past and self.index < finished.outputs:
            raise TaskNotFound(
                f"the output of task {finished.id} was removed to stay within tasks.history_bytes_max; "
                "its result is still available"
            )

    async def _start(self) -> None:
        head, _ = await self._journals.head(self._address)
        after = 0
        while head.outputs and (page := await self._journals.read(self._address, head, RETRACTIONS, after)):
            self._skipped.update(index for entry in page for index in json.loads(entry.value) if index > self.index)
            after = page[-1].index
        self._head = head
