"""Apply a handler's changes at a commit point: state, schedules, delayed children and taken messages. No I/O.

All are checked before any is written, so a commit applies as a whole or not at all.
"""

from __future__ import annotations

from functools import partial

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import AttemptWrite, TurnChanges
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.apps.schedules.model import ARGUMENTS_BYTES_MAX, check_name
from coordinator.common.model.errors import Forbidden, InvalidRequest, PayloadTooLarge, Refused
from coordinator.common.model.keys import SCHEDULE_PREFIX, check_user_id
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.writes import Accept, Refuse
from worker_agent.tasks.owner import validation
from worker_agent.tasks.owner.attempts.children import Children
from worker_agent.tasks.owner.attempts.permissions import Permissions, is_own_key
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.queueing.messages import Messages
from worker_agent.tasks.owner.schedules import Schedules
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.threads import effects
from worker_agent.tasks.state import read_sets

DELAYED_CHILDREN_MAX = 10_000
"""The limit on the children in one commit."""
CHECKED_CHILDREN_MAX = 100
"""How many of them are checked in one tick. That is a third of their cost. They must all be stored in one tick."""


class Commits:
    """Commits the changes of one shard's attempts."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        tenants: Tenants,
        schedules: Schedules,
        messages: Messages,
        children: Children,
        permissions: Permissions,
    ) -> None:
        self._context = context
        self._tenants = tenants
        self._schedules = schedules
        self._messages = messages
        self._children = children
        self._permissions = permissions

    def commit(self, attempt: OwnerAttempt, changes: TurnChanges) -> bool:
        """Add changes to the batch. Return False if they must wait for a later tick and the user's pending writes.

        Raises:
            CoordinatorError: They are refused.
        """
        if not changes.ByteSize():
            return True
        if len(attempt.checked_children) < len(changes.children):
            self._check_next_children(attempt, changes)
            if len(changes.children) > CHECKED_CHILDREN_MAX:
                return False
        if changes.children:  # In the tick that stores them, so that several commits cannot pass on the same space.
            self._tenants.check_bytes(attempt.tenant, validation.AWAITED_SIGNAL_SHARES)
        if changes.mutations or changes.schedules:
            verdict = attempt.tenant.evaluate_request(self._state_write(attempt, changes))
            if isinstance(verdict, Refuse):
                self._note_refusal(attempt, verdict)
                raise verdict.error
            if not isinstance(verdict, Accept):
                return False
            attempt.tenant.apply(verdict)
        for name in changes.schedules:
            self._schedules.touch(attempt.tenant, name)
        for child in attempt.checked_children:
            self._children.submit(attempt, child)
        if changes.taken:
            self._messages.merge(attempt, changes.taken[: model.TAKEN_MAX])
        return True

    def transact(self, attempt: OwnerAttempt, write: AttemptWrite) -> bool:
        """Commit a write's state transaction if the values that it has read are unchanged. Raises like `commit`.

        Return False if it must wait. Otherwise add a step to `write` that records whether it was accepted.
        """
        tenant = attempt.tenant
        transaction = write.transaction
        read_sets.check_size(transaction)
        if not all(map(is_own_key, [*transaction.versions, *transaction.logs])):
            raise Forbidden("a task may read only its user's state")
        if read_sets.is_touched(transaction, tenant.shard.state.overlay.of(tenant.user)):
            return False
        if not tenant.read(partial(read_sets.is_current, transaction, tenant.user)):
            write.steps.append(transaction.refused_step)
            return True
        if not self.commit(attempt, transaction.changes):
            return False
        write.steps.append(transaction.accepted_step)
        effects.note_commit(attempt.row, transaction.changes)
        return True

    def _check_next_children(self, attempt: OwnerAttempt, changes: TurnChanges) -> None:
        """Build and validate the submissions of some of a commit's delayed children, which cannot be refused later."""
        if len(changes.children) > DELAYED_CHILDREN_MAX:
            raise PayloadTooLarge(
                f"the task commits over {DELAYED_CHILDREN_MAX} delayed children at once; submit fewer"
            )
        context = self._context
        now_ms = context.clock.wall_ms()
        start = len(attempt.checked_children)
        requests = changes.children[start : start + CHECKED_CHILDREN_MAX]
        children = [self._permissions.complete_child(attempt, each) for each in requests]
        for child in children:
            if attempt.instance.is_stateless:  # An unknown name could be defined with cross_user=True later.
                model.find_definition(context.catalog, child.submission.name)
            if child.submission.user:
                check_user_id(child.submission.user)
            child.submission.is_committed = True
            child.submission.is_check = False
            validation.admit(child.submission, catalog=context.catalog, settings=context.settings, now_ms=now_ms)
        attempt.checked_children += children

    def _state_write(self, attempt: OwnerAttempt, changes: TurnChanges) -> WriteRequest:
        for mutation in changes.mutations:
            if not is_own_key(mutation.key):
                raise Forbidden("a task may change only its user's state")
        request = WriteRequest(user=attempt.tenant.user, mutations=changes.mutations, include_hidden=True)
        for name, value in changes.schedules.items():
            request.mutations.append(self._schedule_mutation(attempt, name, value))
        return request

    def _schedule_mutation(self, attempt: OwnerAttempt, name: str, value: bytes) -> Mutation:
        """Return the change of a schedule's definition. An empty `value` deletes it."""
        check_name(name)
        if not value:
            return Mutation(key=SCHEDULE_PREFIX + name, delete=True)
        try:
            definition = ScheduleDefinition.FromString(value[: 2 * ARGUMENTS_BYTES_MAX])
        except DecodeError:
            raise InvalidRequest(f"the definition of schedule {name!r} is malformed or too large") from None
        definition.changed_unix_ms = self._context.clock.wall_ms()
        # Its runs get no more rights than the task and the instance that have written it.
        definition.priority_max = attempt.task.priority_max
        definition.instance_pool = attempt.task.pool if attempt.instance.is_stateless else ""
        return Mutation(key=SCHEDULE_PREFIX + name, put=definition.SerializeToString())

    def _note_refusal(self, attempt: OwnerAttempt, verdict: Refuse) -> None:
        """Remember that a commit has exceeded a limit of the user's state.

        The user's next tasks of this name then check for space, before they pay for steps that cannot commit.
        """
        if isinstance(verdict.error, Refused):
            refusals = self._context.refusals
            refusals.add(attempt.heard_at_s, attempt.tenant.user, attempt.task.name, is_full=verdict.is_full)
