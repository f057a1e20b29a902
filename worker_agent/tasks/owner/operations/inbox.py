"""Apply incoming outbox messages. No I/O. Applying one twice changes nothing, because senders repeat them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, UserErased
from coordinator.common.model.keys import SYSTEM_USER
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.generation import being_erased
from worker_agent.tasks.owner.operations.acceptance import Acceptance
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.outbox import addressee
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.reading.queries import Queries
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.threads.rows import is_superseded


class Applied(NamedTuple):
    """The outcome of some outbox messages from another tenant."""

    replies: list[AttemptReply]
    tenants: set[Tenant]
    """The tenants whose pending writes must be durable before the replies are sent."""


class Inbox:
    """Applies the outbox messages for one shard's tasks."""

    ask_again: Callable[[OwnerAttempt, str], None]
    """Makes a running task ask for the outcome of one that it awaits. `Owner` sets it, as that sends a message too."""

    def __init__(
        self,
        *,
        tenants: Tenants,
        table: TaskTable,
        placement: Placement,
        acceptance: Acceptance,
        control: Control,
        queries: Queries,
    ) -> None:
        self._tenants = tenants
        self._table = table
        self._placement = placement
        self._acceptance = acceptance
        self._control = control
        self._queries = queries

    def apply_all(self, messages: Sequence[OutboxMessage]) -> Applied:
        """Apply outbox messages from another tenant.

        Raises:
            Overloaded: A child's user is being erased. Nothing was applied, and the sender tries again.
        """
        for message in messages:
            if message.HasField("submission"):
                tenant = self._tenants.get(model.tenant_of(message.submission))
                if tenant.generation.is_erasing:
                    raise being_erased(tenant.user)
        replies = [self.apply(each) for each in messages]
        return Applied(replies, {self._table.gate_of(addressee(each)) for each in messages})

    def apply(self, message: OutboxMessage) -> AttemptReply:
        """Apply one outbox message. The reply has the error if it is refused."""
        try:
            return AttemptReply(tasks=self._apply(message))
        except CoordinatorError as error:
            return AttemptReply(error=encode_error(error))

    def _apply(self, message: OutboxMessage) -> list[Task]:
        kind = message.WhichOneof("kind")
        task_id = addressee(message)
        if kind == "submission":
            self._accept(message.submission)
            return [Task(id=task_id)]
        if kind == "wake":
            self.wake(task_id, message.sender_id)
            return []
        tenant, row = self._table.find(task_id)
        if message.HasField("only_user") and row.task.user != message.only_user:
            raise self._table.not_found(task_id)
        if kind == "watch":
            return self._watch(tenant, self._table.current(tenant, row), message)
        if kind == "signal":
            self._control.signal(tenant, row, message.signal.signal)
        elif kind == "cancel":
            self._control.cancel(tenant, row, is_descendant=True)
        else:
            raise InvalidRequest("the outbox message is empty; the sender may be newer than this worker")
        return []

    def _accept(self, submission: TaskSubmission) -> None:
        try:
            self._acceptance.accept(submission)
        except InvalidRequest as refusal:
            if not submission.is_committed or isinstance(refusal, UserErased):
                raise
            self._acceptance.accept_as_dead_letter(submission, refusal)  # Its sender no longer waits for a reply.

    def wake(self, task_id: str, awaited_id: str) -> None:
        """Tell a task that one it awaits may have ended: a running task asks again, and a suspended one is woken."""
        attempt = self._table.attempt_of(task_id)
        if attempt:
            self.ask_again(attempt, awaited_id)
            return
        tenant = self._table.gate_of(task_id)
        row = self._table.row(tenant, task_id)
        if row and awaited_id in row.task.wait.children:
            self._placement.wake(tenant, row)

    def _watch(self, tenant: Tenant, row: TaskRow, message: OutboxMessage) -> list[Task]:
        """Return the outcome of a finished task. If it has none yet, return nothing and wake the sender later."""
        task = row.task
        # A parent that has been redriven would fail again on the same failed child, so that runs again too.
        is_failed_child = task.state in model.REDRIVABLE_STATES and task.caller_id == message.sender_id
        is_of_earlier_run = task.run_unix_ms < message.run_unix_ms and task.finished_unix_ms <= message.run_unix_ms
        if is_failed_child and is_of_earlier_run:
            is_refused = SYSTEM_USER.fullmatch(task.user) or is_superseded(tenant, task)  # See `Control.redrive`.
            if not is_refused:
                self._control.redrive(tenant, row)
        if task.state not in model.FINAL_STATES:
            self._control.add_watcher(tenant, row, message.sender_id)
            return []
        answering = self._queries.answering_task(tenant, task)
        outcome = Task(
            id=message.watch,
            name=task.name,
            user=task.user,
            state=task.state,
            result=answering.result,
            unset_fields=answering.unset_fields,
            error=task.error,
            expires_unix_ms=task.expires_unix_ms,
        )
        return [outcome]
