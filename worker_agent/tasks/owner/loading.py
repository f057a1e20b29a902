"""Take over a shard: read its queued and running tasks into memory. No I/O.

The shard's key index says which tenants have such tasks or undelivered outbox messages. No other tenant is loaded.
No task is queued before all are read, so that they start in the order in which the previous owner had them.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.attempts.leases import Leases
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.queueing.lines import Lines
from worker_agent.tasks.owner.queueing.messages import UNSTORED_OUTPUTS_MAX
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import LIVE, OUTBOX
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Shard, Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.store.timers import Timers

QUEUED_PER_SLICE = 1_000


class _Running(NamedTuple):
    entry: LiveTask
    row: TaskRow


class _Placed(NamedTuple):
    """A loaded task with the fields of its row that restore the queue order.

    Keeping the whole rows of a backlog would take too much memory.
    """

    place: int
    entry: LiveTask
    line: str
    is_taken: bool


class Loader:
    """Reads a shard's queued and running tasks into memory for a new owner. Each loader is used once."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        shard: Shard,
        tenants: Tenants,
        table: TaskTable,
        timers: Timers,
        sequences: Sequences,
        lines: Lines,
        placement: Placement,
        residents: Residents,
        outbox: Outbox,
        leases: Leases,
    ) -> None:
        self._context = context
        self._shard = shard
        self._tenants = tenants
        self._table = table
        self._timers = timers
        self._sequences = sequences
        self._lines = lines
        self._placement = placement
        self._residents = residents
        self._outbox = outbox
        self._leases = leases
        self._running: list[_Running] = []
        self._claimed_ahead: list[_Running] = []
        self._waiting: list[_Placed] = []

    def load(self) -> Iterator[None]:
        """Adopt the running tasks and queue the others. Yields between bounded pieces of work."""
        self._tenants.stored_bytes = self._tenants.gate.read(lambda reader: reader.total_bytes())
        self._tenants.count_page()  # For a small shard, this is all.
        self._timers.rewind(0)
        for tenant in self._tenants.having(LIVE):
            yield from self._load_tenant(tenant)
        for tenant in self._tenants.having(OUTBOX):
            self._outbox.load(tenant)
            yield

        for running in self._running:
            self._leases.adopt(running.entry, running.row)
        # The last goes first, because each that has not started returns to the front of its queue.
        for claimed in sorted(self._claimed_ahead, key=attrgetter("row.place"), reverse=True):
            self._leases.search(claimed.entry, claimed.row)
        self._waiting.sort(key=attrgetter("place"))
        for count, waiting in enumerate(self._waiting, 1):
            entry = waiting.entry
            # Adopted attempts go on between the slices, and may have taken or ended this task.
            if entry.phase is None and self._table.entries.get(entry.id) is entry:
                self._placement.queue(entry)
            if count % QUEUED_PER_SLICE == 0:
                yield
        self._placement.lend_classes()
        self._shard.is_loaded = True

    def _load_tenant(self, tenant: Tenant) -> Iterator[None]:
        in_lines: list[_Placed] = []
        after = ""
        while page := tenant.scan(LIVE, after):
            for stored in page:
                placed = self._load_task(tenant, TaskRow.FromString(stored.value))
                if placed.line:
                    in_lines.append(placed)
            after = page[-1].key
            yield

        for placed in sorted(in_lines, key=attrgetter("place")):
            line = self._lines.join(placed.entry, placed.line)
            if placed.is_taken:
                line.reserved[placed.entry] = UNSTORED_OUTPUTS_MAX
                self._placement.move(placed.entry, Phase.TAKEN)

    def _load_task(self, tenant: Tenant, row: TaskRow) -> _Placed:
        task = row.task
        entry = LiveTask(task, tenant, self._table.source)
        self._table.entries[task.id] = entry
        tenant.live_bytes += row.counted_bytes
        self._sequences.note(row.place)
        if entry.is_resident:
            self._residents.register(entry)
        placed = _Placed(place=row.place, entry=entry, line=row.line, is_taken=task.state == lifecycle.TAKEN)
        if row.candidates:
            self._claimed_ahead.append(_Running(entry, row))
        elif task.state == lifecycle.RUNNING:
            self._running.append(_Running(entry, row))
        elif task.state == lifecycle.WAITING:
            entry.pool = self._placement.pool_of(task)
            if not task.attempts:  # It was due, but the previous owner's clock may have been ahead.
                entry.due_ms = min(entry.due_ms, self._context.clock.wall_ms())
            self._waiting.append(placed)
        if task.attempts:
            self._context.dispatcher.pool(entry.pool).track(entry, task)
        return placed
