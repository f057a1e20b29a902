"""Find and store the rows of tasks. No I/O.

1. A task is in `entries` exactly if its row is under `live/`. Any other has a `task/` row and an index entry. `store`
   moves the row to match, so change `entries` first.
2. Within a tick, each task has only one row object. Two parts that change the same task therefore see each other's
   changes, and neither overwrites the other's.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.errors import TaskNotFound
from coordinator.fleet.tasks import model
from worker_agent.tasks.dispatcher.counts import DEAD_EXPIRED, DELAYED, UNADMITTED, RestingKey
from worker_agent.tasks.dispatcher.entries import Source
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.store import question_index
from worker_agent.tasks.owner.store.indexes import Index, Indexes
from worker_agent.tasks.owner.store.live import LiveTask, OwnerAttempt
from worker_agent.tasks.owner.store.rows import LIVE, TASK, index_key, token_of
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants

TASK_OVERHEAD_BYTES = 256
"""Added to each task's size for the storage limits, to account for its keys and its memory."""
IN_MEMORY = ""
"""`TaskRow.index` of a row under `live/`."""
NEVER_STORED = "new"
"""`TaskRow.index` of a new task, which has no earlier row to delete."""


class TaskTable:
    """Reads and writes the task rows of one shard. `source` is its `Owner`, which the dispatcher calls back."""

    def __init__(self, *, tenants: Tenants, indexes: Indexes, settings: TaskSettings, source: Source) -> None:
        self._tenants = tenants
        self._indexes = indexes
        self._settings = settings
        self.source = source
        self.entries: dict[str, LiveTask] = {}
        self.cached_rows: dict[str, TaskRow] = {}
        """By task id, the rows that were read or written since the last `Owner.end_tick`."""

    # Finding

    def gate_of(self, task_id: str) -> Tenant:
        """Return the tenant whose writes must be durable before a reply about a task, even "not found", is sent."""
        entry = self.entries.get(task_id)
        if entry:
            return entry.tenant
        place = model.task_hash(task_id)
        for tenant in self._tenants.by_hash.get(place, ()):
            if self.row(tenant, task_id):
                return tenant
        gate = self._tenants.gate
        for tenant in self._tenants.load_hash(place):
            if self.row(tenant, task_id):
                return tenant
            if tenant.is_writing:  # It may be deleting the task.
                gate = tenant
        return gate

    def row(self, tenant: Tenant, task_id: str) -> TaskRow | None:
        """Return the row of one of a tenant's tasks."""
        entry = self.entries.get(task_id)
        if entry and entry.tenant is not tenant:
            return None
        if entry and entry.attempt:
            return entry.attempt.row
        if tenant.generation.is_erasing or tenant is self._tenants.gate:
            return None
        row = self.cached_rows.get(task_id)
        if row is None:
            value = tenant.get((LIVE if entry else TASK) + token_of(task_id))
            if not value:
                return None
            row = TaskRow.FromString(value)
            self.cached_rows[task_id] = row
        # The key has only the token, and the cache is shared by all tenants. An id must not reach another's task.
        if row.task.id != task_id or row.task.user != tenant.user:
            return None
        return row

    def row_of(self, entry: LiveTask) -> TaskRow:
        """Return the row of a task in memory."""
        row = self.row(entry.tenant, entry.id)
        assert row is not None
        return row

    def attempt_of(self, task_id: str) -> OwnerAttempt | None:
        """Return a task's attempt if it is running."""
        entry = self.entries.get(task_id)
        return entry.attempt if entry else None

    def find(self, task_id: str) -> tuple[Tenant, TaskRow]:
        """Return one task, or one stage of a pipeline item. Raises TaskNotFound."""
        tenant = self.gate_of(task_id)
        row = self.row(tenant, task_id)
        if row is None:
            raise self.not_found(task_id)
        return tenant, row

    def current(self, tenant: Tenant, row: TaskRow) -> TaskRow:
        """Follow a pipeline item to its current stage."""
        while row.task.next_task_id:
            later = self.row(tenant, row.task.next_task_id)
            if later is None:
                break
            row = later
        return row

    def stages_until(self, tenant: Tenant, row: TaskRow) -> list[TaskRow]:
        """Return a task, followed by the earlier stages of its pipeline item, if it is one."""
        stages = [row]
        while stages[-1].task.pipeline.stage:
            earlier = self.row(tenant, stages[-1].task.parent_id)
            if earlier is None:
                break
            stages.append(earlier)
        return stages

    def entries_of(self, tenant: Tenant) -> list[LiveTask]:
        """Return a tenant's tasks in memory. This looks at every entry of the shard."""
        return [each for each in self.entries.values() if each.tenant is tenant]

    def not_found(self, task_id: str) -> TaskNotFound:
        """Return the error for a task that has no row."""
        return TaskNotFound(
            f"task {task_id} not found; it may have been dropped or its user erased, and results expire after "
            f"{self._settings.result_ttl_s:g} s, or without an idempotency key sooner beyond tasks.history_bytes_max"
        )

    # Storing

    def remember(self, row: TaskRow) -> None:
        """Cache a task's row, so that lookups return this object until `Owner.end_tick`, even before it is stored."""
        self.cached_rows[row.task.id] = row

    def save(self, tenant: Tenant, row: TaskRow) -> None:
        """Store a change that leaves a task's state as it is. A running attempt's unsaved entries are stored too."""
        entry = self.entries.get(row.task.id)
        if entry and entry.attempt:
            entry.attempt.flush()
        self.store(tenant, row)

    def store(self, tenant: Tenant, row: TaskRow) -> None:
        """Write a task's row, and update its index entry and its tenant's totals."""
        task = row.task
        token = token_of(task.id)
        self.cached_rows[task.id] = row
        self._uncount(tenant, row)
        has_questions = task.questions or task.staff_questions or row.question_indexes
        if has_questions and self._indexes.lists_questions():
            question_index.update(tenant, row)
        size_bytes = row.ByteSize() + row.log_bytes + TASK_OVERHEAD_BYTES
        if task.id not in self.entries:
            self._store_resting(tenant, row, token=token, size_bytes=size_bytes)
            return
        if row.index not in (IN_MEMORY, NEVER_STORED):
            tenant.put(index_key(row), None)
            tenant.put(TASK + token, None)
        row.index = IN_MEMORY
        row.counted_bytes = size_bytes
        tenant.live_bytes += size_bytes
        tenant.put(LIVE + token, row.SerializeToString())

    def _store_resting(self, tenant: Tenant, row: TaskRow, *, token: str, size_bytes: int) -> None:
        index = self._indexes.choose(row)
        is_moving = row.index != index
        if row.index == IN_MEMORY:
            tenant.put(LIVE + token, None)
        elif is_moving and row.index != NEVER_STORED:
            tenant.put(index_key(row), None)
        row.index = index
        row.place = 0
        row.line = ""
        if index is Index.TRIMMED:
            row.counted_bytes = size_bytes
            self._tenants.count_trimmed(tenant, size_bytes)
        elif index is not Index.DONE:
            row.counted_as = _counted_as(row, index)
            row.counted_bytes = 0 if index is Index.OVER_LIMIT else size_bytes
            self._tenants.count(tenant, row.counted_as, row.counted_bytes, sign=1)
        if is_moving:
            self._indexes.add(tenant, row, size_bytes)
        tenant.put(TASK + token, row.SerializeToString())

    def delete(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete the row and the index entry of a finished task."""
        self._uncount(tenant, row)
        if not row.task.is_trimmed:
            self._tenants.stored_bytes -= disk_bytes(row)
        self.cached_rows.pop(row.task.id, None)
        tenant.put(TASK + token_of(row.task.id), None)
        tenant.put(index_key(row), None)

    def _uncount(self, tenant: Tenant, row: TaskRow) -> None:
        """Take a task's row, as it was last stored, out of its tenant's totals."""
        if row.counted_as:
            self._tenants.count(tenant, row.counted_as, row.counted_bytes, sign=-1)
        elif row.index == Index.TRIMMED:
            self._tenants.count_trimmed(tenant, -row.counted_bytes)
        else:
            tenant.live_bytes -= row.counted_bytes
        row.counted_as = ""
        row.counted_bytes = 0


def disk_bytes(row: TaskRow) -> int:
    """Return about how much space a task's row, arguments and logs take on disk."""
    return row.ByteSize() + row.log_bytes - row.log_bytes_saved


def _counted_as(row: TaskRow, index: Index) -> str:
    """Return the key under which a tenant's totals count a task that is not in memory."""
    task = row.task
    is_delayed = task.state == lifecycle.WAITING and not task.HasField("wait")
    state = lifecycle.EXPIRED if index is Index.OVER_LIMIT else task.state
    kind = DELAYED if is_delayed else model.state_name(state)
    if row.HasField("unadmitted"):
        kind = UNADMITTED
    elif index is Index.FAILED and state == lifecycle.EXPIRED:
        kind = DEAD_EXPIRED
    stage = f"{task.pipeline.definition.name}/{task.pipeline.stage}" if task.HasField("pipeline") else ""
    return RestingKey(pool=task.pool, priority=task.priority, kind=kind, stage=stage).encode()
