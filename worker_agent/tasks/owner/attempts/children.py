"""Submit the children of a running task. No I/O.

The write that posts a child also lists it among its parent's relatives, so that a cancellation cannot miss it.
"""

from __future__ import annotations

from functools import partial

from coordinator.api.v1.dispatch_pb2 import AttemptReply, ChildRequest, OutboxMessage
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.grpc.errors import encode_error
from worker_agent.tasks.owner import validation
from worker_agent.tasks.owner.attempts.limits import history_error
from worker_agent.tasks.owner.attempts.permissions import Permissions
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.outbox import OnReply, Outbox
from worker_agent.tasks.owner.requests import CheckChild
from worker_agent.tasks.owner.store import relatives
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.relatives import Relation, Relative
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.threads import effects


class Children:
    """Submits the children of one shard's attempts."""

    def __init__(self, context: OwnerContext, *, table: TaskTable, outbox: Outbox, permissions: Permissions) -> None:
        self._context = context
        self._table = table
        self._outbox = outbox
        self._permissions = permissions

    def request(self, attempt: OwnerAttempt, number: int, sent: ChildRequest) -> None:
        """Start the job that validates a requested child's arguments. `on_checked` submits it. Raises Forbidden."""
        child = self._permissions.complete_child(attempt, sent)
        self._context.jobs.append(CheckChild(attempt, number, child))

    def on_checked(self, job: CheckChild, refusal: CoordinatorError | None) -> None:
        """Submit a child whose arguments have been validated, or refuse it."""
        if not job.attempt.is_current:
            return
        if refusal is None:
            try:
                self._submit_checked(job)
            except CoordinatorError as error:
                refusal = error
        if refusal is not None:
            job.attempt.reply(job.number, AttemptReply(error=encode_error(refusal)))

    def _submit_checked(self, job: CheckChild) -> None:
        attempt = job.attempt
        submission = job.child.submission
        settings = self._context.settings
        self._permissions.check_instance(attempt, submission.name)  # The catalog may be newer now.
        if submission.is_check:  # A delayed child, which comes again with the commit.
            validation.admit(submission, catalog=self._context.catalog, settings=settings, now_ms=0)
            attempt.reply(job.number, AttemptReply(tasks=[Task(id=submission.id)]))
            return
        if attempt.task.cancel_requested:  # The attempt is about to stop.
            return
        if attempt.row.log_bytes > settings.history_bytes_max:
            raise history_error(settings.history_bytes_max)
        self.submit(attempt, job.child, on_reply=partial(attempt.reply, job.number))
        self._table.save(attempt.tenant, attempt.row)

    def submit(self, attempt: OwnerAttempt, child: ChildRequest, on_reply: OnReply | None = None) -> None:
        """Link a validated child to its parent, and send it to its owner. The caller must store the attempt's row."""
        relation = Relation.DETACHED if child.is_detached else Relation.CHILD
        key = relatives.add(attempt.tenant, attempt.row, Relative(child.submission.id, relation))
        attempt.row.log_bytes += len(key)
        effects.note_child(attempt.row, child.submission.name)
        self._outbox.post(
            attempt.tenant, OutboxMessage(submission=child.submission, sender_id=attempt.task.id), on_reply
        )
