"""What memory holds of a queued or running task: its entry, its line and its attempt. No I/O.

These three refer to each other. `entry.line` is set exactly while the entry is in `line.tasks`, and `entry.attempt`
exactly while that attempt `is_current`.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Collection
from itertools import islice

from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptReply, AttemptWrite, ChildRequest, OwnerMessage
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, WakeCondition
from coordinator.fleet.tasks.waits import WAITS_MAX
from worker_agent.tasks.dispatcher.entries import QueueEntry, Source
from worker_agent.tasks.dispatcher.instances import AttachedInstance, Claim, Offer
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.owner.drafts import Draft
from worker_agent.tasks.owner.store.journal import UnsavedJournal
from worker_agent.tasks.owner.store.tenant import Tenant

STORE_S = 4.75
"""How long a write that the handler does not wait for, such as streamed output, may stay only in memory.

Adding `node.CHECK_S`, it is stored within five seconds. Most replies end sooner, so their output needs no commit of its
own.
"""


class LiveTask(QueueEntry):
    """A task in its owner's memory. Its row is read when it is needed, unless the task is running."""

    __slots__ = ("attempt", "draft", "has_wait", "line", "resident", "tenant")

    def __init__(self, task: Task, tenant: Tenant, source: Source) -> None:
        super().__init__(task, source)
        self.tenant = tenant
        self.line: Line | None = None
        self.attempt: OwnerAttempt | None = None
        self.has_wait = task.HasField("wait")
        self.resident = task.awaited_resident
        """The name of the resident that the task needs, if its last attempt said so."""
        self.draft: Draft | None = None
        """For a thread's turn, the text streamed since its last stored message. It is built on first use."""


class Line:
    """One user's serial tasks that must run one at a time. See queueing/lines.py."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.tasks: OrderedDict[LiveTask, None] = OrderedDict()
        self.names = Counter[str]()
        """How many of the tasks have each name."""
        self.reserved: dict[LiveTask, int] = {}
        """The queued tasks that the first task has taken with `ctx.take_pending`, and has not committed yet.

        Each maps to the most output values that an earlier owner may have streamed to its readers without storing them.
        """
        self.held_until_ms = 0
        """The Unix time at which the first task's latest intentional wait ends, such as a sleep or a retry delay.

        The time to live of the tasks behind it counts from then.
        """

    @property
    def head(self) -> LiveTask:
        """The first task in the queue, which is the only one that may run."""
        return next(iter(self.tasks))


class OwnerAttempt(Claim):
    """The state of a running task, and the messages to its instance. The package attempts/ changes it."""

    entry: LiveTask

    def __init__(self, entry: LiveTask, row: TaskRow, *, instance: AttachedInstance, pool: Pool, now_s: float) -> None:
        super().__init__(row.attempt_id, entry, row.task, instance, now_s)
        self.tenant = entry.tenant
        self.row = row
        """The only row object of the task while it runs."""
        self.pool = pool
        self.number = row.task.attempts[-1].number

        # The lease: attempts/leases.py.
        self.is_current = True
        self.offer: Offer | None = None
        """The instance's advertised capacity in which this attempt reserves a slot, until the assignment is sent."""
        self.granted_at_s = now_s
        self.reclaimed_at_s = now_s
        self.is_start_pending = False
        """Whether its handler may be running while the durable row has only its claim ahead (attempts/ahead.py)."""

        # Writes: attempts/writes.py. Invariant: row.last_write <= applied_write <= received_write.
        self.received_write = row.last_write
        self.applied_write = row.last_write
        self.has_last_write = False
        """Whether the write with its result has had its turn, even if it was refused."""
        self.blocked_writes: deque[AttemptWrite] | None = None
        """A commit that waits for the user's pending writes, and the writes after it."""
        self.checked_children: list[ChildRequest] = []
        """Those of that commit's delayed children that have been checked."""
        self.unsaved = UnsavedJournal(entry.tenant, row)
        self.store_at_s = math.inf
        self.hidden_from: float = math.inf
        """The output index from which readers get nothing yet: that of the first retraction that is not durable.

        It is infinity if there is none. A crash must not undo a retraction that a reader has seen.
        """

        # Requests: attempts/requests.py and attempts/awaits.py.
        self.held_reply_bytes = 0
        """The size of the replies that wait for a write to become durable."""
        self.awaited: dict[str, list[int]] = {}
        """By awaited task id, the numbers of the unanswered requests for its result."""
        self.awaited_by_number: dict[int, str] = {}
        """The reverse of `awaited`: by the number of each such request, the id of its task."""
        self.ended_ids: set[str] = set()
        """The awaited tasks in other tenants that are known to have ended."""
        self.awaiting_since_s = 0.0
        self.recheck_at_s = math.inf
        self.recheck_paused_until_s = -math.inf

        # Yielding to the next task in line. A task that was paused will probably block again during its replay.
        self.has_waited = row.task.pauses > 0
        self._must_yield = self.has_waited and entry.line is not None and len(entry.line.tasks) > 1

    @property
    def is_paused(self) -> bool:
        """Whether this attempt retries a task that a replay mismatch has paused, and has not got past the mismatch.

        Callers see such a task as waiting.
        """
        return self.task.pauses > 0 and not self.report.has_replayed

    def describe_wait(self) -> WakeCondition:
        """Return the wait that the instance has reported, with the children that its short list leaves out."""
        wait = WakeCondition()
        wait.CopyFrom(self.report.wait)
        if 0 < len(wait.children) < len(self.awaited):
            wait.children[:] = sorted(islice(self.awaited, WAITS_MAX))
        return wait

    # Messages to the instance. Each is sent once the changes so far are durable.

    def send(self, message: OwnerMessage) -> None:
        """Send a message about this attempt."""
        message.attempt_id = self.id
        self.tenant.later(self.instance.send, message)

    def notify(self, notice: AttemptNotice) -> None:
        """Send the attempt's instance a notice, such as a new signal or a cancellation."""
        self.send(OwnerMessage(notice=notice))

    def revoke(self, reason: str) -> None:
        """Tell the instance to stop and forget the attempt."""
        self.send(OwnerMessage(revocation=reason))

    def ask_to_yield(self) -> None:
        """Ask the attempt to suspend at a commit point, so that the user's next serial task can run.

        Do nothing if the attempt has never waited.
        """
        if self.has_waited and not self._must_yield:
            self._must_yield = True
            self.notify(AttemptNotice(must_yield=True))

    def reply(self, number: int, reply: AttemptReply) -> None:
        """Send the reply to the attempt's request `number`, once the changes so far are durable."""
        reply.number = number
        size_bytes = reply.ByteSize()
        self.held_reply_bytes += size_bytes
        self.tenant.later(self._send_reply, OwnerMessage(attempt_id=self.id, reply=reply), size_bytes)

    def _send_reply(self, message: OwnerMessage, size_bytes: int) -> None:
        self.held_reply_bytes -= size_bytes
        self.instance.send(message)

    def full_notice(self) -> AttemptNotice:
        """Return a notice with everything that the attempt may have missed, such as signals and a cancellation."""
        notice = AttemptNotice(
            signals=[each for each in self.task.signals if each.id not in self.unsaved.consumed],
            is_cancelled=self.task.cancel_requested,
            must_yield=self._must_yield,
            must_leave=self.tenant.is_suspended,
        )
        if self.row.HasField("interruption"):
            notice.interruption.CopyFrom(self.row.interruption)
        return notice

    # Storing

    def await_start(self) -> None:
        """Set `is_start_pending` until the tenant's changes so far are durable."""
        self.is_start_pending = True
        self.tenant.later(self._on_start_durable)

    def _on_start_durable(self) -> None:
        self.is_start_pending = False

    def store_soon(self) -> None:
        """Make the node's periodic check save the attempt, unless a write does so first."""
        self.store_at_s = min(self.store_at_s, self.heard_at_s + STORE_S)

    def flush(self) -> None:
        """Write the buffered journal entries, and ack the attempt's writes. The caller must store the task's row."""
        self.unsaved.write()
        self.store_at_s = math.inf
        if self.applied_write > self.row.last_write:
            self.row.last_write = self.applied_write
            self.send(OwnerMessage(ack=self.applied_write))


def awaited_ids(task: Task, entry: LiveTask | None) -> Collection[str]:
    """Return the ids of the tasks whose results a running or suspended task waits for."""
    if entry and entry.attempt:
        return entry.attempt.awaited
    return task.wait.children
