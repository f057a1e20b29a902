"""Find and store the rows of tasks. Pure.

1. A task is in `entries` exactly if its row is under `live/`. Any other has a `task/` row and an index entry. `store`
   moves the row to match, so change `entries` first.
2. Within a tick, each task has only one row object. Two parts that change the same task therefore see each other's
   changes, and neither overwrites the other's.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.model.errors import TaskNotFound
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.tasks.dispatcher.counts import DELAYED, UNADMITTED, RestingKey
from worker_agent.tasks.dispatcher.entries import Source
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.homes import Homes
from worker_agent.tasks.owner.store.indexes import Index, Indexes, index_of
from worker_agent.tasks.owner.store.live import LiveTask, OwnerAttempt
from worker_agent.tasks.owner.store.rows import LIVE, TASK, index_key, token_of

TASK_OVERHEAD_BYTES = 256
"""Added to each task's size for the storage limits, to account for its keys and its memory."""
IN_MEMORY = ""
"""`TaskRow.index` of a row under `live/`."""
NEVER_STORED = "new"
"""`TaskRow.index` of a new task, which has no earlier row to delete."""


class TaskTable:
    """Reads and writes the task rows of one shard. `source` is its `Owner`, which the dispatcher calls back."""

    def __init__(self, *, homes: Homes, indexes: Indexes, settings: TaskSettings, source: Source) -> None:
        self._homes = homes
        self._indexes = indexes
        self._settings = settings
        self.source = source
        self.entries: dict[str, LiveTask] = {}
        self.cached_rows: dict[str, TaskRow] = {}
        """By task id, the rows that were read or written since the last `Owner.end_tick`."""

    # Finding

    def gate_of(self, task_id: str) -> Home:
        """Return the home whose writes must be durable before a reply about a task, even "not found", is sent."""
        entry = self.entries.get(task_id)
        if entry:
            return entry.home
        place = model.task_hash(task_id)
        for home in self._homes.by_hash.get(place, ()):
            if self.row(home, task_id):
                return home
        gate = self._homes.gate
        for home in self._homes.load_hash(place):
            if self.row(home, task_id):
                return home
            if home.is_writing:  # It may be deleting the task.
                gate = home
        return gate

    def row(self, home: Home, task_id: str) -> TaskRow | None:
        """Return the row of one of a home's tasks."""
        entry = self.entries.get(task_id)
        if entry and entry.home is not home:
            return None
        if entry and entry.attempt:
            return entry.attempt.row
        if home.generation.is_erasing or home is self._homes.gate:
            return None
        row = self.cached_rows.get(task_id)
        if row is None:
            value = home.get((LIVE if entry else TASK) + token_of(task_id))
            if not value:
                return None
            row = TaskRow.FromString(value)
            self.cached_rows[task_id] = row
        # The key has only the token, and the cache is shared by all homes. An id must not reach another's task.
        if row.task.id != task_id or row.task.user != home.user:
            return None
        return row

    def row_of(self, entry: LiveTask) -> TaskRow:
        """Return the row of a task in memory."""
        row = self.row(entry.home, entry.id)
        assert row is not None
        return row

    def attempt_of(self, task_id: str) -> OwnerAttempt | None:
        """Return a task's attempt if it is running."""
        entry = self.entries.get(task_id)
        return entry.attempt if entry else None

    def find(self, task_id: str) -> tuple[Home, TaskRow]:
        """Return one task, or one stage of a pipeline item. Raises TaskNotFound."""
        home = self.gate_of(task_id)
        row = self.row(home, task_id)
        if row is None:
            raise self.not_found(task_id)
        return home, row

    def current(self, home: Home, row: TaskRow) -> TaskRow:
        """Follow a pipeline item to its current stage."""
        while row.task.next_task_id:
            later = self.row(home, row.task.next_task_id)
            if later is None:
                break
            row = later
        return row

    def stages_until(self, home: Home, row: TaskRow) -> list[TaskRow]:
        """Return a task, followed by the earlier stages of its pipeline item, if it is one."""
        stages = [row]
        while stages[-1].task.pipeline.stage:
            earlier = self.row(home, stages[-1].task.parent_id)
            if earlier is None:
                break
            stages.append(earlier)
        return stages

    def entries_of(self, home: Home) -> list[LiveTask]:
        """Return a home's tasks in memory. This looks at every entry of the shard."""
        return [each for each in self.entries.values() if each.home is home]

    def not_found(self, task_id: str) -> TaskNotFound:
        """Return the error for a task that has no row."""
        return TaskNotFound(
            f"task {task_id} not found; it may have been dropped or its user erased, and results expire after "
            f"{self._settings.result_ttl_s:g} s, or sooner beyond tasks.history_bytes_max"
        )

    # Storing

    def remember(self, row: TaskRow) -> None:
        """Cache a task's row, so that lookups return this object until `Owner.end_tick`, even before it is stored."""
        self.cached_rows[row.task.id] = row

    def save(self, home: Home, row: TaskRow) -> None:
        """Store a change that leaves a task's state as it is. A running attempt's unsaved entries are stored too."""
        entry = self.entries.get(row.task.id)
        if entry and entry.attempt:
            entry.attempt.flush()
        self.store(home, row)

    def store(self, home: Home, row: TaskRow) -> None:
        """Write a task's row, and update its index entry and its home's totals."""
        task = row.task
        token = token_of(task.id)
        self.cached_rows[task.id] = row
        self._uncount(home, row)
        size_bytes = row.ByteSize() + row.log_bytes + TASK_OVERHEAD_BYTES
        if task.id not in self.entries:
            self._store_resting(home, row, token=token, size_bytes=size_bytes)
            return
        if row.index not in (IN_MEMORY, NEVER_STORED):
            home.put(index_key(row), None)
            home.put(TASK + token, None)
        row.index = IN_MEMORY
        row.counted_bytes = size_bytes
        home.live_bytes += size_bytes
        home.put(LIVE + token, row.SerializeToString())

    def _store_resting(self, home: Home, row: TaskRow, *, token: str, size_bytes: int) -> None:
        index = index_of(row.task)
        is_moving = row.index != index
        if row.index == IN_MEMORY:
            home.put(LIVE + token, None)
        elif is_moving and row.index != NEVER_STORED:
            home.put(index_key(row), None)
        row.index = index
        row.place = 0
        row.line = ""
        if index is not Index.DONE:
            row.counted_as = _counted_as(row, index)
            row.counted_bytes = 0 if index is Index.OVER_LIMIT else size_bytes
            self._homes.count(home, row.counted_as, row.counted_bytes, sign=1)
        if is_moving:
            self._indexes.add(home, row, size_bytes)
        home.put(TASK + token, row.SerializeToString())

    def delete(self, home: Home, row: TaskRow) -> None:
        """Delete the row and the index entry of a finished task."""
        self._uncount(home, row)
        self._homes.stored_bytes -= row.ByteSize() + row.log_bytes - row.log_bytes_saved
        self.cached_rows.pop(row.task.id, None)
        home.put(TASK + token_of(row.task.id), None)
        home.put(index_key(row), None)

    def _uncount(self, home: Home, row: TaskRow) -> None:
        """Take a task's row, as it was last stored, out of its home's totals."""
        if row.counted_as:
            self._homes.count(home, row.counted_as, row.counted_bytes, sign=-1)
        else:
            home.live_bytes -= row.counted_bytes
        row.counted_as = ""
        row.counted_bytes = 0


def _counted_as(row: TaskRow, index: Index) -> str:
    """Return the key under which a home's totals count a task that is not in memory."""
    task = row.task
    is_delayed = task.state == lifecycle.WAITING and not task.HasField("wait")
    state = lifecycle.EXPIRED if index is Index.OVER_LIMIT else task.state
    kind = DELAYED if is_delayed else model.state_name(state)
    if row.HasField("unadmitted"):
        kind = UNADMITTED
    stage = f"{task.pipeline.definition.name}/{task.pipeline.stage}" if task.HasField("pipeline") else ""
    return RestingKey(pool=task.pool, priority=task.priority, kind=kind, stage=stage).encode()
