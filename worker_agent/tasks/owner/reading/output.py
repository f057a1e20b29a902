"""Read one task's output for one reader, as one sequence without gaps or repeats. No I/O.

The reader has only a cursor. It reads from the running attempt's memory while it keeps up, and from stored rows
otherwise, so a slow reader costs no memory and never slows the handler.

The *source* is the task whose output is read: the followed task, or the one that has taken it. An *index* counts the
source's output. A *position* is what the reader sees: the index plus the followed task's `output_offset`, which grows
past the output of each taker that gives the task back.

Output is shown before it is stored. If the owner and the instance both die, some that a reader has seen is lost, and
the next attempt uses its indexes again. A cursor therefore names the attempt of its last value, and a reader that
resumes after a lost one gets a retraction.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Sequence

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import JournalEntry, TaskOutput, TaskUpdate
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant

VOID_MAX = 100_000
"""The most indexes in a retraction that the owner generates itself, so that it fits into one message."""


class OutputCursor:
    """A reader's position in a task's output, which starts after `after`.

    It calls `watch` with the ids of the tasks whose changes the reader must be notified of.
    """

    def __init__(
        self, table: TaskTable, tenant: Tenant, *, after: TaskOutput, watch: Callable[[set[str]], None]
    ) -> None:
        self._table = table
        self._tenant = tenant
        self._after = after
        self._watch = watch
        self.source_id = ""
        """The id of the task whose output is read: the followed task, or the one that has taken it.

        It is empty until the first read of a stage.
        """
        self._stage = 0
        self._offset = 0
        self._index = 0
        """The index of the last entry that was read."""
        self._unverified_attempt = 0
        """The attempt number in the cursor from which the reader has resumed.

        It becomes 0 once `_verify` has checked whether a failover lost output that the reader has seen.
        """
        self._skipped: set[int] = set()
        """The indexes of values that were retracted before this reader reached them."""

    def read(self, row: TaskRow, update: TaskUpdate) -> bool:
        """Add the next page of a task's output to `update`, and return whether there may be more."""
        task = row.task
        self._stage = task.pipeline.stage
        if self._stage < self._after.stage:  # The reader has seen all of this stage.
            return False
        taker = self._table.row(self._tenant, task.taker_id) if task.taker_id else None
        source = taker or row
        if source.task.id != self.source_id or task.output_offset != self._offset:
            self._switch(row, source, update)

        entry = self._table.entries.get(self.source_id)
        attempt = entry.attempt if entry else None
        stored_count = source.task.outputs
        unstored = attempt.unsaved.outputs if attempt else []
        if self._unverified_attempt:
            is_ahead = self._index > stored_count + len(unstored)
            if is_ahead and attempt and attempt.number == self._unverified_attempt:
                return False  # The instance is about to send it again.
            self._verify(source, unstored, update)

        is_behind = self._index < stored_count
        if is_behind:
            page = journal.read_outputs(self._tenant, source, after=self._index)
        else:
            page = unstored[self._index - stored_count :]
        for each in page:
            if attempt and self._index + 1 >= attempt.hidden_from:
                return False
            self._index += 1
            position = self._offset + self._index
            if each.kind != "output":
                self._pass_on_retraction(each, source, update)
            elif self._index not in self._skipped:
                update.output.add(stage=self._stage, index=position, value=each.value, attempt=each.attempt)
        return is_behind and bool(page)

    def end_stage(self) -> None:
        """Make the next read start a new stage of a pipeline item."""
        self.source_id = ""

    def _switch(self, row: TaskRow, source: TaskRow, update: TaskUpdate) -> None:
        """Start reading another source: a stage or a taker. Retract the output of a taker that gave the task back."""
        new_offset = row.task.output_offset
        self._unverified_attempt = 0
        if self.source_id:
            position = self._offset + self._index
        else:
            self._offset = 0
            position = self._after.index if self._after.stage == self._stage else 0
            if position > new_offset:
                self._unverified_attempt = self._after.attempt

        if self._offset < position < new_offset:  # The reader is within the output of a former taker.
            former_taker = self._table.row(self._tenant, self.source_id) if self.source_id else None
            seen = range(1, position - self._offset + 1)[:VOID_MAX]
            output = update.output.add(stage=self._stage, index=new_offset)
            self._retract(output, seen, source=former_taker, attempt=self._after.attempt or 1)

        self.source_id = source.task.id
        self._offset = new_offset
        self._index = max(0, position - new_offset)
        self._watch({row.task.id, source.task.id})
        self._load_skipped(source)

    def _verify(self, source: TaskRow, unstored: list[JournalEntry], update: TaskUpdate) -> None:
        """Check a resumed cursor. If the reader saw output that a failover has lost, retract it and move back."""
        stored_count = source.task.outputs
        seen_attempt = self._unverified_attempt
        self._unverified_attempt = 0

        def attempt_at(index: int) -> int:
            if index > stored_count:
                return unstored[index - stored_count - 1].attempt
            return journal.read_outputs(self._tenant, source, after=index - 1)[0].attempt

        kept = min(self._index, stored_count + len(unstored))
        if kept and attempt_at(kept) > seen_attempt:  # A later attempt has used these indexes again.
            kept = bisect_right(range(1, kept), seen_attempt, key=attempt_at)
        if kept < self._index:
            lost = range(kept + 1, self._index + 1)[:VOID_MAX]
            output = update.output.add(stage=self._stage, index=self._offset + kept)
            self._retract(output, lost, source=None, attempt=seen_attempt)
            self._index = kept
            self._load_skipped(source)

    def _pass_on_retraction(self, retraction: JournalEntry, source: TaskRow, update: TaskUpdate) -> None:
        seen = [index for index in json.loads(retraction.value) if index not in self._skipped]
        if seen:
            output = update.output.add(stage=self._stage, index=self._offset + self._index, attempt=retraction.attempt)
            self._retract(output, seen, source=source)

    def _retract(self, output: TaskOutput, indexes: Sequence[int], *, source: TaskRow | None, attempt: int = 0) -> None:
        """Fill in a retraction of `indexes`. Each value's attempt is read from `source`, or defaults to `attempt`."""
        attempts: dict[int, int] = {}
        if source:
            for index in sorted(indexes):
                if index not in attempts:  # One page usually covers many of them.
                    page = journal.read_outputs(self._tenant, source, after=index - 1)
                    attempts.update(enumerate([each.attempt for each in page], index))
        output.retracted.extend(self._offset + index for index in indexes)
        output.retracted_attempts.extend(attempts.get(index, attempt) for index in indexes)

    def _load_skipped(self, source: TaskRow) -> None:
        self._skipped = set()
        if source.has_retractions:
            self._skipped.update(each for each in journal.retracted_indexes(self._tenant, source) if each > self._index)
