"""Keep serial tasks in order. No I/O.

A *line* is a FIFO queue of one user's serial tasks, of which only the head may run. A task joins its line when it is
due, and stays at the head through its retries. It leaves when it ends, when it is paused, when it is suspended at a
commit point, or when it is interrupted and requeued behind a newer message ("steps aside").

Lines exist only in memory. Each task's row has the name of its line and its place, from which a new owner builds them.
"""

from __future__ import annotations

from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.owner.store.live import Line, LiveTask
from worker_agent.tasks.owner.store.tenant import Tenant

SEARCHED_MAX = 1_000
"""The most tasks in one queue of serial tasks that a request examines."""


class Lines:
    """The FIFO queues (lines) in which the serial tasks of one shard's users wait."""

    def __init__(self) -> None:
        self.by_tenant: dict[Tenant, dict[str, Line]] = {}
        """The queues of serial tasks, by tenant and queue name. None is empty, and a tenant without any is left out."""

    def name_for(self, entry: LiveTask, row: TaskRow) -> str:
        """Return the name of the queue that a serial task should join: one per thread, task name, stage or pool.

        Only a pool's queue has no slash in its name.
        """
        task = row.task
        if task.is_serial_in_thread and task.thread:  # A thread has one line for all pools.
            return f"/{task.thread}"
        if row.traits.has_own_line:
            return f"//{task.name}"
        if entry.stage:  # If the stages of a pipeline shared a line, back pressure could deadlock.
            return entry.stage
        # If a deployment has moved this task name to another pool, stay behind the earlier tasks of that name.
        for line in self.by_tenant.get(entry.tenant, {}).values():
            is_of_other_pool = line.name != entry.pool and "/" not in line.name
            if is_of_other_pool and line.names[entry.name]:
                return line.name
        return entry.pool

    def find(self, entry: LiveTask, row: TaskRow) -> Line | None:
        """Return the queue of serial tasks that a task would join, or None if it does not exist yet."""
        return self.by_tenant.get(entry.tenant, {}).get(self.name_for(entry, row))

    def join(self, entry: LiveTask, name: str) -> Line:
        """Append a serial task to its user's queue `name`, which is created if necessary. Return the queue."""
        lines = self.by_tenant.setdefault(entry.tenant, {})
        if name not in lines:
            lines[name] = Line(name)
        line = lines[name]
        line.tasks[entry] = None
        line.names[entry.name] += 1
        entry.line = line
        return line

    def remove(self, entry: LiveTask, line: Line) -> None:
        """Take a task out of its line. `Placement.leave_line` also lets the next task run."""
        entry.line = None
        del line.tasks[entry]
        line.names[entry.name] -= 1
        line.reserved.pop(entry, None)
        if not line.tasks:
            lines = self.by_tenant[entry.tenant]
            del lines[line.name]
            if not lines:
                del self.by_tenant[entry.tenant]

    def forget(self, tenant: Tenant) -> None:
        """Drop all of a user's queues of serial tasks from memory."""
        self.by_tenant.pop(tenant, None)
