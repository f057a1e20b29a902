"""Delete finished tasks: after their time to live, or earlier while their shard is over its budget. No I/O.

A task that is due for deletion is kept longer if it is still needed: its caller can run again, a child has not ended,
or a message that it has taken still shows its result. Some of those have other owners, so `Jobs.sweep` fetches their
statuses between `select` and `delete_unneeded`. The stages of a pipeline item are deleted together with the last one.

An idempotency key is its task's id, so a task that `keeps_key` is never deleted early. It is *trimmed* instead: it
loses its arguments, steps and log lines, and keeps what a repeat of its submission gets, which includes its output.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.dispatch_pb2 import TaskStatus
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import TASK_STATE_UNSPECIFIED
from coordinator.fleet.tasks.model import FINAL_STATES, REDRIVABLE_STATES
from worker_agent.cluster.storage.key_index import IndexedKey
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store import indexes, relatives, sequences
from worker_agent.tasks.owner.store.indexes import Index, IndexEntry, Indexes, Retained
from worker_agent.tasks.owner.store.relatives import Relation, Relative
from worker_agent.tasks.owner.store.rows import ARGUMENTS, LINES, LOG, PAGE_ROWS, STEPS, index_key, log_prefix
from worker_agent.tasks.owner.store.table import TaskTable, disk_bytes
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.store.timers import TimerKey, TimerKind, Timers

SWEPT_INDEXES = (Index.DONE, Index.OVER_LIMIT, Index.FAILED, Index.TRIMMED)
_HISTORY_INDEXES = (Index.DONE, Index.OVER_LIMIT)
"""The indexes from which a shard gets space. An operator has yet to see the dead letters."""
FILLED_SHARE = 0.9
"""The fraction of tasks.history_bytes_max to which a shard's tasks are reduced once they exceed that limit."""
PAGE_TASKS = 50
"""How many tasks a sweep deletes at once. Each takes about half a millisecond of the event loop."""
YOUNG_LEASES = 3
"""How long a finished task is safe from early deletion, in multiples of tasks.lease_s.

This gives its caller time to fetch the result.
"""
MISSING = TASK_STATE_UNSPECIFIED
"""The state in the status of a task that does not exist."""
SETTLED_STATES = {MISSING} | (FINAL_STATES - REDRIVABLE_STATES)
"""A task in one of these states does not run again."""


@dataclass
class ExpiredTasks:
    """Tasks of one tenant that are due for deletion."""

    task_ids: list[str] = field(default_factory=list)
    relatives: set[str] = field(default_factory=set)
    """The ids of the tasks' callers, children and taken messages, whose states decide whether a task must be kept."""
    size_bytes: int = 0
    after: str = ""
    """Where the next page starts; empty at the end."""


class Retention:
    """Deletes the finished tasks of one shard."""

    def __init__(
        self, context: OwnerContext, *, tenants: Tenants, table: TaskTable, indexes: Indexes, timers: Timers
    ) -> None:
        self._clock = context.clock
        self._settings = context.settings
        self._tenants = tenants
        self._table = table
        self._indexes = indexes
        self._timers = timers

    # Choosing

    @property
    def is_over_budget(self) -> bool:
        """Whether the shard's tasks are estimated to exceed tasks.history_bytes_max."""
        return self._tenants.stored_bytes > self._settings.history_bytes_max

    def excess_bytes(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return how many bytes each tenant must free to meet the shard's budget. The largest are cut to one size.

        Args:
            sizes: The stored size of each tenant's tasks, by name.
        """
        if sum(sizes.values()) <= self._settings.history_bytes_max:
            return {}
        left_bytes = round(FILLED_SHARE * self._settings.history_bytes_max)
        names = sorted(sizes, key=sizes.__getitem__)
        for position, name in enumerate(names):
            share_bytes = left_bytes // (len(names) - position)
            if sizes[name] > share_bytes:
                return {each: sizes[each] - share_bytes for each in names[position:]}
            left_bytes -= sizes[name]
        return {}

    def old_entries(self, index: Index) -> Iterator[IndexedKey]:
        """Yield the entries of all tenants in an index whose tasks were submitted over a retention period ago."""
        until_ms = self._clock.wall_ms() - self._indexes.ttl_ms(index)
        for entry in self._tenants.walk(indexes.prefix_of(index)):
            if indexes.sequence_of(entry.key) // sequences.PER_MS > until_ms:
                return
            yield entry

    def is_due(self, index: Index, entry: IndexedKey) -> bool:
        """Return whether the task of an index entry is past its retention period.

        `old_entries` goes by submission time, but a task may have ended much later.
        """
        tenant = self._tenants.peek(entry.user)
        value = tenant.get(entry.key) if tenant else None
        if not value:
            return False
        return Retained.parse(value).since_ms + self._indexes.ttl_ms(index) <= self._clock.wall_ms()

    def select(self, tenant: Tenant, index: Index, *, after: str, excess_bytes: int) -> ExpiredTasks:
        """Return the next tasks of an index that are too old, and further ones until they add up to `excess_bytes`."""
        now_ms = self._clock.wall_ms()
        ttl_ms = self._indexes.ttl_ms(index)
        young_ms = min(ttl_ms, round(1000 * YOUNG_LEASES * self._settings.lease_s))
        expired = ExpiredTasks()
        page = tenant.scan(indexes.prefix_of(index), after, PAGE_TASKS)
        for stored in page:
            entry = IndexEntry.parse(tenant, stored.key)
            retained = Retained.parse(stored.value)
            needs_space = expired.size_bytes < excess_bytes and index in _HISTORY_INDEXES
            keep_ms = young_ms if needs_space else ttl_ms
            submitted_ms = entry.sequence // sequences.PER_MS
            if submitted_ms + keep_ms > now_ms:  # All later ones are younger still.
                return expired
            if retained.since_ms + keep_ms > now_ms:
                continue
            row = self._table.row(tenant, entry.task_id)
            if row:
                expired.task_ids.append(entry.task_id)
                expired.relatives.update(self._deciding_ids(tenant, row))
                expired.size_bytes += retained.size_bytes
        if len(page) == PAGE_TASKS:
            expired.after = page[-1].key
        return expired

    def _deciding_ids(self, tenant: Tenant, row: TaskRow) -> list[str]:
        ids = [row.task.caller_id] if row.task.caller_id else []
        for stage in self._table.stages_until(tenant, row):
            ids += [each.id for each in relatives.read_page(tenant, stage)]
        return ids

    # Deleting

    def delete_unneeded(self, tenant: Tenant, task_ids: Iterable[str], statuses: Mapping[str, TaskStatus]) -> None:
        """Delete or trim the tasks in `task_ids` that no caller, child or taken message still needs.

        `statuses` has those related tasks by id. One that is missing from it is assumed to need the task.
        """
        for task_id in task_ids:
            row = self._table.row(tenant, task_id)
            if row and row.task.state in FINAL_STATES:  # It may have been dropped or redriven since `select`.
                self._delete_if_unneeded(tenant, row, statuses)
                tenant.cut()

    def _delete_if_unneeded(self, tenant: Tenant, row: TaskRow, statuses: Mapping[str, TaskStatus]) -> None:
        stages = self._table.stages_until(tenant, row)
        # With `told_until`, its end has not reached all its relatives yet.
        is_in_use = _may_run_again(row.task.caller_id, statuses) or any(each.HasField("told_until") for each in stages)
        is_needed = is_in_use
        has_more_relatives = False
        for stage in stages:
            page = relatives.read_page(tenant, stage)
            has_more_relatives |= len(page) == PAGE_ROWS
            if is_needed:
                continue
            for relative in page:
                if _needs_task(relative, statuses.get(relative.id)):
                    is_needed = True
                else:  # Forget it, so that the next sweep gets to the following page.
                    relatives.remove(tenant, stage, relative.id)

        if has_more_relatives and not is_needed:
            return
        is_early = self._clock.wall_ms() < row.task.finished_unix_ms + self._indexes.ttl_ms(row.index)
        if is_early and row.index not in _HISTORY_INDEXES:  # It was redriven, and has ended again since `select`.
            return
        if is_early and row.keeps_key and not is_in_use:
            for stage in stages:
                self._trim(tenant, stage)
        elif is_needed and row.index != Index.FAILED:  # A dead letter's time to live is final.
            self._postpone(tenant, row)
        else:
            self.delete(tenant, row)

    def _trim(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete all of a finished task but its outcome."""
        task = row.task
        self._tenants.stored_bytes -= disk_bytes(row)
        self._drop_input_and_journal(tenant, row)
        row.log_bytes = row.output_bytes
        row.log_bytes_saved = 0
        del task.attempts[:-1]
        task.ClearField("arguments")
        task.ClearField("trace_context")
        task.is_trimmed = True
        self._table.store(tenant, row)

    def forget_conversation(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete what a task has copied from a thread that is being deleted, unless it can run again.

        Its outcome stays, because its caller or a repeat may still ask for that. It does not become a trimmed task,
        which would count against its user's limit.
        """
        if row.index != Index.DONE or row.task.next_task_id:
            return
        # `log_bytes` stays as it is. An older task has no `output_bytes`, and `delete` must still find its output.
        self._drop_input_and_journal(tenant, row)
        self._table.store(tenant, row)

    def _drop_input_and_journal(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete a finished task's arguments, steps, log lines, questions and signals. The caller must store `row`."""
        self.forget_content(tenant, row)
        if row.lines:
            row.lines = 0
            self.delete_log_page(tenant, log_prefix(row).removeprefix(LOG) + LINES)
        row.task.ClearField("questions")
        lifecycle.drop_signals(row, [each.id for each in row.task.signals])

    def _postpone(self, tenant: Tenant, row: TaskRow) -> None:
        """Check a task again when it has been overdue for twice as long, and at least once per retention period."""
        now_ms = self._clock.wall_ms()
        ttl_ms = self._indexes.ttl_ms(row.index)
        first_due_ms = row.task.finished_unix_ms + ttl_ms
        overdue_ms = now_ms - first_due_ms
        due_ms = max(first_due_ms, now_ms + min(ttl_ms, overdue_ms))
        retained = Retained(since_ms=due_ms - ttl_ms, size_bytes=disk_bytes(row))
        tenant.put(index_key(row), retained.encode())

    def delete(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete a finished task, and the earlier stages of a pipeline item."""
        for stage in self._table.stages_until(tenant, row):
            self._timers.set_for_task(tenant, stage, math.inf)
            self._table.delete(tenant, stage)
            if stage.log_bytes or stage.has_relatives:
                self.delete_log_page(tenant, log_prefix(stage).removeprefix(LOG))

    def forget_content(self, tenant: Tenant, row: TaskRow) -> None:
        """Delete the arguments and steps of a task that will not run again. The caller must store `row`."""
        prefix = log_prefix(row)
        if not row.task.arguments:
            tenant.put(prefix + ARGUMENTS, None)
        row.task.arguments = "{}"
        if row.steps:
            row.steps = 0
            self.delete_log_page(tenant, prefix.removeprefix(LOG) + STEPS)

    def delete_log_page(self, tenant: Tenant, name: str) -> int:
        """Delete a page of the rows under `log/NAME`, and leave a timer for the rest. Return how many."""
        keys = tenant.keys(LOG + name)
        for key in keys:
            tenant.put(key, None)
        timer = TimerKey(0, TimerKind.LOG_DELETION, name)
        if len(keys) == PAGE_ROWS:
            self._timers.put(tenant, timer)
        elif tenant.get(timer.encode()) is not None:
            self._timers.delete(tenant, timer)
        return len(keys)


def _may_run_again(caller_id: str, statuses: Mapping[str, TaskStatus]) -> bool:
    """Return whether a task's caller, if it has one, may still ask for its result."""
    if not caller_id:
        return False
    return caller_id not in statuses or statuses[caller_id].state not in SETTLED_STATES


def _needs_task(relative: Relative, status: TaskStatus | None) -> bool:
    """Return whether a child or taken message still needs its finished parent or taker to be kept."""
    if status is None:
        return True
    if status.state == MISSING:
        return False
    # A taken message shows its taker's result. A child that runs can still be cancelled through its parent.
    return relative.relation is Relation.TAKEN or status.state not in FINAL_STATES


async def released_holders(
    statuses: Callable[[Iterable[str]], Awaitable[Mapping[str, TaskStatus]]], holders: Sequence[BlobHolder]
) -> list[int]:
    """Return the indexes of the `holders` whose tasks no longer need their blob.

    A task whose owner does not answer is assumed to need it.
    """
    found = await statuses(holder.task_id for holder in holders)
    released = []
    for position, holder in enumerate(holders):
        releasing_states = SETTLED_STATES if holder.is_temporary else {MISSING}
        if holder.task_id in found and found[holder.task_id].state in releasing_states:
            released.append(position)
    return released
