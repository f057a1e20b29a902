"""Decide what an attempt may do to other tasks. No I/O.

The user, the priority limit and the parent come from the attempt's stored row and the catalog, never from its message.
"""

from __future__ import annotations

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.dispatch_pb2 import ChildRequest, OutboxMessage
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.features.blobs.reference import is_file_key
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.ownership import require_cross_user
from worker_agent.tasks.owner import lifecycle, validation
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.outbox import addressee
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.table import TaskTable


def is_own_key(key: str) -> bool:
    """Return whether a task may read and write a key of its user's state."""
    return not key.startswith(SYSTEM_PREFIX) or is_file_key(key)


class Permissions:
    """Authorizes the outbox messages and child submissions of attempts, and fills in their trusted fields."""

    def __init__(self, context: OwnerContext, table: TaskTable) -> None:
        self._context = context
        self._table = table

    def sign(self, attempt: OwnerAttempt, message: OutboxMessage) -> OutboxMessage:
        """Set an outbox message's `sender_id` and, unless the task is cross-user, `only_user`. Return the message.

        Raises:
            Forbidden: The instance may not run the task at all.
            TaskNotFound: The id alone shows that the message is for a task that the attempt may not know of.
        """
        message.sender_id = attempt.task.id
        only_user = self._scope(attempt).user
        if only_user is not None:
            message.only_user = only_user
        task_id = addressee(message)
        key_hash = model.task_hash(task_id)
        tenant = attempt.tenant
        # The tasks without a user are spread over several tenants.
        may_be_same_user = key_hash == tenant.hash or (not tenant.user and key_hash in model.SYSTEM_TENANT_AT)
        if only_user is not None and not may_be_same_user:
            raise self._table.not_found(task_id)
        return message

    def complete_child(self, attempt: OwnerAttempt, request: ChildRequest) -> ChildRequest:
        """Build a child's submission from the fields that a handler may set, adding parent and id. Raises Forbidden."""
        sent = request.submission
        parent = attempt.task
        asked_class = model.CLASSES.get(sent.priority)
        self._scope(attempt).check(sent.user, sent.name, asked_class.name if asked_class else "")
        self.check_instance(attempt, sent.name)
        child = TaskSubmission(
            name=sent.name,
            arguments=sent.arguments,
            user=sent.user,
            priority=sent.priority,
            delay_s=sent.delay_s,
            deadline_s=sent.deadline_s,
            timeout_s=sent.timeout_s,
            trace_context=sent.trace_context,
            is_check=sent.is_check,
            idempotency_key=lifecycle.child_key(parent, sent.idempotency_key),
            parent_id=parent.id,
            caller_id=parent.id,
            priority_max=parent.priority_max,
        )
        if request.is_awaited and parent.priority == TASK_PRIORITY_P0:  # A caller on the phone waits for it too.
            has_own_class = sent.priority or model.declared_priority(self._context.catalog, sent.name)
            if not has_own_class:
                child.priority = TASK_PRIORITY_P0
        if sent.user != parent.user and sent.HasField("generation"):  # An erasure of its own user revokes the attempt.
            child.generation = sent.generation
        # A delayed or detached child is work of its own. It may also submit the next one, for ever.
        is_part_of_parent = not sent.delay_s and not request.is_detached
        if is_part_of_parent and parent.cluster_version < self._context.cluster_version():
            child.cluster_version = parent.cluster_version
        if sent.thread:
            child.thread = sent.thread
            child.message.CopyFrom(sent.message)
        child.id = self._context.new_task_id(child)
        return ChildRequest(submission=child, is_detached=request.is_detached)

    def check_instance(self, attempt: OwnerAttempt, name: str) -> None:
        """Raise Forbidden if a stateless instance would reach other users by submitting a task or pipeline."""
        if attempt.instance.is_stateless:
            context = self._context
            validation.check_instance(name, pool=attempt.task.pool, catalog=context.catalog, settings=context.settings)

    def _scope(self, attempt: OwnerAttempt) -> Scope:
        """Return whom the task may act for. Raises Forbidden if its instance may not run it at all."""
        task = attempt.task
        definitions = self._context.catalog.tasks
        is_cross_user = False
        if task.name in definitions:
            is_cross_user = definitions[task.name].cross_user
            if attempt.instance.is_stateless:
                require_cross_user(attempt.instance.id, definitions[task.name], attempt.pool.settings)
        priority_limit = model.CLASSES[task.priority_max].name if task.priority_max else ""
        return Scope.of_handler(task.user, is_cross_user, priority_limit)
