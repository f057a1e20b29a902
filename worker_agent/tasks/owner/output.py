"""Follow one task for one reader: its output as it arrives, and then its final record. Pure.

A follower has only a cursor. It reads from the running attempt's memory while it keeps up, and from stored rows
otherwise, so a slow reader costs no memory and never slows the handler.

Output is shown before it is stored. If the owner and the instance both die, some that a reader has seen is lost, and
the next attempt uses its indexes again. A cursor therefore names the attempt of its last value, and a reader that
resumes after a lost one gets a retraction.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Callable, Sequence

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import JournalEntry, Task, TaskOutput, TaskUpdate
from coordinator.common.model.errors import CoordinatorError, NotPrimary
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks.model import FINAL_STATES
from coordinator.features.tasks.views import publish
from worker_agent.tasks.owner import lifecycle, queries
from worker_agent.tasks.owner.rows import OUTPUTS, RETRACTIONS, Home, log_prefix

VOID_MAX = 100_000
"""The most indexes in a retraction that the owner generates itself, so that it fits into one message."""


class Subscriber(ABC):
    """A reader in `Home.followers`. It calls `wake` with itself whenever `pull` may have something new."""

    def __init__(self, home: Home, wake: Callable[[Subscriber], None]) -> None:
        self.home = home
        self._wake = self.wake_lazily = wake
        """`wake_lazily` is called for new output, and may be replaced by a callback that batches wake-ups."""
        self._watched: set[str] = set()
        self._end: Task | CoordinatorError | None = None
        self._is_ending = False

    @abstractmethod
    def on_change(self) -> None:
        """React to a change of the followed task or thread. Also call it once after construction."""

    @abstractmethod
    def on_output(self) -> None:
        """React to new output."""

    @abstractmethod
    def end_erased(self) -> None:
        """End the subscription, because the user is being erased."""

    @abstractmethod
    def pull(self, update: TaskUpdate) -> None:
        """Add the next page of new data to `update`, or the final record or error if the subscription has ended."""

    @property
    def has_ended(self) -> bool:
        """Whether `pull` gives the final record or an error."""
        return self._end is not None

    def close(self) -> None:
        """Stop following."""
        self._watch(set())
        self._is_ending = True

    def abandon(self) -> None:
        """End with NotPrimary, because the owner is discarded."""
        self._finish(NotPrimary("the task's shard has another owner now"))

    def _finish(self, end: Task | CoordinatorError) -> None:
        self.close()
        if self._end is None:
            self._end = end
            self._wake(self)

    def _watch(self, task_ids: set[str]) -> None:
        followers = self.home.followers
        for task_id in self._watched - task_ids:
            del followers[task_id][self]
            if not followers[task_id]:
                del followers[task_id]
        for task_id in task_ids - self._watched:
            followers.setdefault(task_id, {})[self] = None
        self._watched = task_ids


class TaskFollower(Subscriber):
    """Follows a task."""

    def __init__(self, home: Home, row: TaskRow, after: TaskOutput | None, wake: Callable[[Subscriber], None]) -> None:
        """Start after the cursor `after`. It is None for a reader that wants only the final record."""
        super().__init__(home, wake)
        self._owner = home.owner
        self._item_id = self._task_id = row.task.id
        self._summary = Task(id=row.task.id, name=row.task.name, user=row.task.user, priority=row.task.priority)
        self._after = after
        self._source_id = ""
        """The task whose output is read: the followed task or stage, or the task that has taken it."""
        self._offset = 0
        """Added to an index in the source's output to get the position that the reader sees."""
        self._durable_place = ("", 0)
        """The task's taker and output offset, as known to be durable. Output is read only when they are, because a
        failover that undid them would leave the reader's cursor pointing into another task's output."""
        self._index = 0
        self._unverified_attempt = 0
        self._skipped: set[int] = set()
        """The indexes of values that were retracted before this reader reached them."""
        self._obstacle = ""
        """The last waiting reason that was sent to the reader."""
        self._asked: set[str] = set()
        """The ids of the open questions that were sent to the reader."""

    def on_change(self) -> None:
        if self._after is not None:
            self._wake(self)
        elif not self._is_ending:
            told = self._obstacle
            self.pull(TaskUpdate())
            if self._obstacle != told:
                self._obstacle = told
                self._wake(self)

    def on_output(self) -> None:
        if self._after is not None:
            self.wake_lazily(self)

    def end_erased(self) -> None:
        """End as cancelled, because the task's user is being erased."""
        self._summary.state, self._summary.error = lifecycle.CANCELLED, "its user was erased"
        self._summary.finished_unix_ms = self._owner.clock.wall_ms()
        self._finish(self._summary)

    def pull(self, update: TaskUpdate) -> None:
        if isinstance(self._end, Task):
            update.task.CopyFrom(publish(self._end))
        elif self._end is not None:
            update.error.CopyFrom(encode_error(self._end))
        while not self._is_ending:
            if (row := self._owner.row(self.home, self._task_id)) is None:
                self._end_later(self._owner.not_found(self._item_id))
                return
            task = row.task
            if self._after is not None and (place := (task.taker_id, task.output_offset)) != self._durable_place:
                self._watch(self._watched | {task.id})
                self.home.later(self._on_durable, place)
                return
            if self._after is not None and self._after.stage <= task.pipeline.stage and self._read(row, update):
                self._wake(self)
                return
            if task.next_task_id:
                self._task_id, self._source_id = task.next_task_id, ""
            elif task.state in FINAL_STATES and task.id not in self.home.unborn:
                self._end_later(queries.describe(self.home, row, self._item_id))
            else:
                if task.id not in self._watched:
                    self._watch({task.id, self._source_id or task.id})
                if (obstacle := queries.obstacle(self._owner, task)) != self._obstacle:
                    update.waiting_reason, self._obstacle = obstacle, obstacle or self._obstacle
                if self._after is not None and (questions := queries.open_questions(self.home, task)):
                    update.questions.extend(each for each in questions if each.id not in self._asked)
                    self._asked = {each.id for each in questions}
                return

    def _on_durable(self, place: tuple[str, int]) -> None:
        self._durable_place = place
        self._wake(self)

    def _end_later(self, end: Task | CoordinatorError) -> None:
        self._watch({self._task_id})  # Stay registered, so that `abandon` is called if the owner is discarded first.
        self._is_ending = True
        self.home.later(self._finish, end)

    def _read(self, row: TaskRow, update: TaskUpdate) -> bool:
        """Add the next page to an update, and return whether there may be more."""
        task, stage = row.task, row.task.pipeline.stage
        source = (self._owner.row(self.home, task.taker_id) if task.taker_id else None) or row
        if (source.task.id, task.output_offset) != (self._source_id, self._offset):
            self._switch(row, source, update)
        entry = self._owner.entries.get(self._source_id)
        attempt = entry.attempt if entry else None
        stored, unstored = source.task.outputs, attempt.outputs if attempt else []
        if self._unverified_attempt:
            if attempt and attempt.number == self._unverified_attempt and self._index > stored + len(unstored):
                return False  # The instance is about to send it again.
            self._verify(source, unstored, stage, update)
        if is_behind := self._index < stored:
            page = list(map(JournalEntry.FromString, self.home.read_log(source, OUTPUTS, self._index)))
        else:
            page = unstored[self._index - stored :]
        for each in page:
            if attempt and self._index + 1 >= attempt.hidden_from:
                return False
            self._index += 1
            position = self._offset + self._index
            if each.kind != "output":
                if seen := [index for index in json.loads(each.value) if index not in self._skipped]:
                    output = update.output.add(stage=stage, index=position, attempt=each.attempt)
                    self._retract(output, seen, source)
            elif self._index not in self._skipped:
                update.output.add(stage=stage, index=position, value=each.value, attempt=each.attempt)
        return is_behind and bool(page)

    def _switch(self, row: TaskRow, source: TaskRow, update: TaskUpdate) -> None:
        """Start reading another source: a stage or a taker. Retract the output of a taker that released the task."""
        assert self._after is not None
        stage, offset = row.task.pipeline.stage, row.task.output_offset
        position, self._unverified_attempt = self._offset + self._index, 0
        if not self._source_id:
            self._offset = 0
            position, attempt = (self._after.index, self._after.attempt) if self._after.stage == stage else (0, 0)
            self._unverified_attempt = attempt if position > offset else 0
        if self._offset < position < offset:
            taker = self._owner.row(self.home, self._source_id) if self._source_id else None
            seen = range(1, position - self._offset + 1)[:VOID_MAX]
            self._retract(update.output.add(stage=stage, index=offset), seen, taker, self._after.attempt or 1)
        self._source_id, self._offset, self._index = source.task.id, offset, max(0, position - offset)
        self._watch({row.task.id, source.task.id})
        self._load_skipped(source)

    def _retract(self, output: TaskOutput, indexes: Sequence[int], source: TaskRow | None, attempt: int = 0) -> None:
        """Fill in a retraction of `indexes`. Each value's attempt is read from `source`, or defaults to `attempt`."""
        attempts: dict[int, int] = {}
        for index in sorted(indexes) if source else ():
            if source and index not in attempts:
                page = map(JournalEntry.FromString, self.home.read_log(source, OUTPUTS, index - 1))
                attempts.update(enumerate((each.attempt for each in page), index))
        output.retracted.extend(self._offset + index for index in indexes)
        output.retracted_attempts.extend(attempts.get(index, attempt) for index in indexes)

    def _load_skipped(self, source: TaskRow) -> None:
        self._skipped, prefix, after = set(), log_prefix(source) + RETRACTIONS, ""
        while source.has_retractions and (page := self.home.scan(prefix, after)):
            self._skipped.update(index for _, value in page for index in json.loads(value) if index > self._index)
            after = page[-1][0]

    def _verify(self, source: TaskRow, unstored: list[JournalEntry], stage: int, update: TaskUpdate) -> None:
        """Check a resumed cursor. If the reader saw output that a failover has lost, retract it and move back."""
        stored, number, self._unverified_attempt = source.task.outputs, self._unverified_attempt, 0

        def attempt_at(index: int) -> int:
            if index > stored:
                return unstored[index - stored - 1].attempt
            return JournalEntry.FromString(self.home.read_log(source, OUTPUTS, index - 1)[0]).attempt

        kept = min(self._index, stored + len(unstored))
        if kept and attempt_at(kept) > number:
            kept = bisect_right(range(1, kept), number, key=attempt_at)
        if kept < self._index:
            lost = range(kept + 1, self._index + 1)[:VOID_MAX]
            self._retract(update.output.add(stage=stage, index=self._offset + kept), lost, None, number)
            self._index = kept
            self._load_skipped(source)
