"""Get the outcomes of other tasks for a running one. No I/O.

A `watch` message returns the outcome, or registers the sender for a `wake` message. That is only a hint to ask again,
and can be lost, for example in a restore from backup. So a running task also polls the tasks that it awaits.
"""

from __future__ import annotations

import math
from contextlib import suppress

from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage
from coordinator.common.model.errors import CoordinatorError, QueueFull
from coordinator.fleet.tasks import model
from worker_agent.tasks.owner.attempts.permissions import Permissions
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations.inbox import Inbox
from worker_agent.tasks.owner.requests import Watch
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.table import TaskTable

AWAITED_MAX = 100_000
RECHECK_S_MIN = 0.1
RECHECK_S_MAX = 3.0
"""Bounds of the interval at which a running task polls the tasks that it awaits. The interval doubles each time."""
POLLED_PER_S = 300
"""How many tasks a running task polls per second, on average. A status costs about 0.1 ms, so that is 3 % of a core.

Without this limit, both the size and the number of the polls would grow with the number of children.
"""


class Awaits:
    """Answers the requests of running attempts for the results of other tasks."""

    def __init__(self, context: OwnerContext, *, table: TaskTable, inbox: Inbox, permissions: Permissions) -> None:
        self._context = context
        self._table = table
        self._inbox = inbox
        self._permissions = permissions

    def start(self, attempt: OwnerAttempt, number: int, task_id: str) -> None:
        """Register the attempt's request `number`, to be answered when `task_id` ends. Raises CoordinatorError."""
        message = self._watch_message(attempt, task_id)
        if len(attempt.awaited) >= AWAITED_MAX:
            raise QueueFull(f"the task awaits {AWAITED_MAX} results at once; wait for some of them first")
        if not attempt.awaited:  # The tasks whose number has delayed the next poll have all ended.
            attempt.recheck_paused_until_s = -math.inf
        if number not in attempt.awaited_by_number:  # The instance repeats its open requests after a `reclaim`.
            attempt.awaited_by_number[number] = task_id
            attempt.awaited.setdefault(task_id, []).append(number)
        attempt.awaiting_since_s = attempt.heard_at_s
        attempt.recheck_at_s = min(attempt.recheck_at_s, attempt.heard_at_s + RECHECK_S_MIN)
        self._send(attempt, message)

    def withdraw(self, attempt: OwnerAttempt, number: int) -> None:
        """Forget a request that the handler no longer waits for."""
        task_id = attempt.awaited_by_number.pop(number, None)
        if task_id is None:
            return
        numbers = attempt.awaited[task_id]
        numbers.remove(number)
        if not numbers:
            del attempt.awaited[task_id]

    def on_polled(self, task_id: str, *, count: int) -> None:
        """Delay the next periodic poll of a running task, whose last one has read `count` statuses."""
        attempt = self._table.attempt_of(task_id)
        if attempt:
            attempt.recheck_paused_until_s = self._context.clock.monotonic() + count / POLLED_PER_S

    def ask_again(self, attempt: OwnerAttempt, task_id: str) -> None:
        """Ask again for the outcome of an awaited task, after a hint that it has ended."""
        _note_end(attempt, task_id)
        if task_id in attempt.awaited:
            with suppress(CoordinatorError):  # A new catalog may forbid it.
                self._send(attempt, self._watch_message(attempt, task_id))

    def on_watched(self, attempt: OwnerAttempt, task_id: str, reply: AttemptReply) -> None:
        """Handle the reply to a `watch` message: the awaited task's outcome, an error, or empty if it has not ended."""
        if attempt.is_current and (reply.tasks or reply.HasField("error")):
            _note_end(attempt, task_id)
            for number in attempt.awaited.pop(task_id, ()):
                del attempt.awaited_by_number[number]
                attempt.reply(number, reply)

    def has_ended(self, attempt: OwnerAttempt, task_id: str) -> bool:
        """Return whether an awaited task is known to have ended, which can happen while the handler is suspending."""
        tenant = attempt.tenant
        if tenant.is_tenant_of(task_id):
            row = self._table.row(tenant, task_id)
            return row is None or self._table.current(tenant, row).task.state in model.FINAL_STATES
        try:
            self._watch_message(attempt, task_id)
        # It may not watch that task. Waking it only later would reveal when another user's task ended.
        except CoordinatorError:
            return True
        return task_id in attempt.ended_ids

    def _watch_message(self, attempt: OwnerAttempt, task_id: str) -> OutboxMessage:
        message = OutboxMessage(watch=task_id)
        task = attempt.task
        # After a clock is set back, a child can seem to have failed before its parent's first run.
        is_redriven = task.run_unix_ms != task.submitted_unix_ms
        if is_redriven:
            message.run_unix_ms = task.run_unix_ms
        return self._permissions.sign(attempt, message)

    def _send(self, attempt: OwnerAttempt, message: OutboxMessage) -> None:
        """Deliver a `watch` message. It needs no outbox row, because a new owner is asked again."""
        if model.task_hash(message.watch) == attempt.tenant.hash:
            self.on_watched(attempt, message.watch, self._inbox.apply(message))
        else:
            self._context.jobs.append(Watch(attempt, message))


def schedule_recheck(attempt: OwnerAttempt, now_s: float) -> None:
    """Set the time of the next poll of the awaited tasks."""
    delay_s = min(max(now_s - attempt.awaiting_since_s, RECHECK_S_MIN), RECHECK_S_MAX)
    attempt.recheck_at_s = now_s + delay_s if attempt.awaited else math.inf


def _note_end(attempt: OwnerAttempt, task_id: str) -> None:
    if not attempt.tenant.is_tenant_of(task_id):  # For those, `has_ended` reads the row.
        attempt.ended_ids.add(task_id)
