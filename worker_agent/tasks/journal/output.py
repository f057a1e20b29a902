"""Read a task's output from its journal for one caller."""

from __future__ import annotations

import json

from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task, TaskOutput
from coordinator.common.model.errors import TaskNotFound
from worker_agent.tasks.journal.layout import OUTPUTS, RETRACTIONS, Address
from worker_agent.tasks.journal.store import Journals


class OutputReader:
    """Leaves out values that were retracted before it started, and retractions of values that it left out."""

    def __init__(self, journals: Journals, task: Task, after: TaskOutput) -> None:
        self._journals = journals
        self._address = Address.of(task.id, task.user)
        self._stage = task.pipeline.stage
        self._head = JournalHead()
        self._skipped: set[int] = set()
        self._is_past = after.stage > self._stage
        self.index = after.index if after.stage == self._stage else 0
        """The last entry that was read."""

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
                if entry.kind == "retraction":
                    if seen := [index for index in json.loads(entry.value) if index not in self._skipped]:
                        output.append(TaskOutput(stage=self._stage, index=entry.index, retracted=seen))
                elif entry.index not in self._skipped:
                    output.append(TaskOutput(stage=self._stage, index=entry.index, value=entry.value))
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
