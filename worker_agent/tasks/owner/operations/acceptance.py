"""Accept submissions. No I/O. Every check comes before the first write, so a refusal changes nothing."""

from __future__ import annotations

from itertools import islice

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused, UserErased, UserSuspended
from coordinator.fleet.tasks import model
from worker_agent.cluster.state.generation import being_erased
from worker_agent.tasks.dispatcher import deadlines
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner import lifecycle, validation
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations import repeats
from worker_agent.tasks.owner.operations.codes import Codes
from worker_agent.tasks.owner.operations.control_messages import ControlMessage, ControlMessages
from worker_agent.tasks.owner.operations.notices import ChannelNotices
from worker_agent.tasks.owner.queueing.lines import Lines
from worker_agent.tasks.owner.queueing.messages import Messages
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.threads.rewinds import Rewinds, check_rewind
from worker_agent.tasks.owner.threads.rows import read_head
from worker_agent.tasks.owner.threads.turns import Turns, check_post
from worker_agent.tasks.owner.threads.withdrawals import Withdrawals


class Acceptance:
    """Turns submissions into tasks of one shard."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        tenants: Tenants,
        table: TaskTable,
        sequences: Sequences,
        lines: Lines,
        placement: Placement,
        messages: Messages,
        turns: Turns,
        rewinds: Rewinds,
        withdrawals: Withdrawals,
        codes: Codes,
        control_messages: ControlMessages,
        notices: ChannelNotices,
    ) -> None:
        self._context = context
        self._tenants = tenants
        self._table = table
        self._sequences = sequences
        self._lines = lines
        self._placement = placement
        self._messages = messages
        self._turns = turns
        self._rewinds = rewinds
        self._withdrawals = withdrawals
        self._codes = codes
        self._control_messages = control_messages
        self._notices = notices

    def accept(
        self, submission: TaskSubmission, *, is_in_order: bool = True, now_ms: int = 0, waited_s: float | None = None
    ) -> bool:
        """Store a submission that has an id. Return False if the task already exists.

        A submission with `is_check` is only validated. One with `is_committed` comes from a task that has already
        committed, so the checks of storage, queue size and deadline are skipped. The submissions of one batch pass the
        same `now_ms` as their submission time. `waited_s` is how long a turn has waited for admission.

        A message with the confirmation code that a turn awaits starts no task. The submission gets that turn's id.

        Raises:
            InvalidRequest, QueueFull, Overloaded: It is refused.
            IdempotencyKeyReused: The task exists, and has other arguments.
            Refused: It is new, and not `is_in_order`. Or its thread cannot be rewound as it asks.
        """
        context = self._context
        tenant = self._tenants.get(model.tenant_of(submission))
        now_ms = now_ms or context.clock.wall_ms()
        if submission.HasField("generation") and submission.generation < tenant.generation.number:
            raise UserErased.of(tenant.user)
        if tenant.generation.is_erasing:
            raise being_erased(tenant.user)
        row = validation.admit(submission, catalog=context.catalog, settings=context.settings, now_ms=now_ms)
        if submission.is_check:
            return True
        existing = self._table.row(tenant, submission.id)
        if existing:
            repeats.check_submission(existing, submission)
            return False
        if submission.HasField("kept_key"):
            repeats.keep_key(row, submission)
        if tenant.is_suspended and row.traits.is_refused_while_suspended:
            raise UserSuspended(f"user {tenant.user[:100]!r} is suspended; an operator can resume them")
        answered_turn = self._codes.answer(tenant, submission) if submission.thread else ""
        if answered_turn:
            submission.id = answered_turn
            return False
        control = self._control_messages.find(tenant, submission) if submission.thread else None
        if control and is_in_order:
            self._accept_control(tenant, row, submission, control=control, now_ms=now_ms)
            return True

        task = row.task
        entry = LiveTask(task, tenant, self._table.source)
        caller = self._table.entries.get(task.caller_id)
        if task.has_deadline and caller and caller.attempt:
            entry.continues = deadlines.continue_run(caller)
        interrupts = validation.interrupts(submission, context.catalog)
        entry.serves_turn = caller is not None and caller.serves_turn and caller.user == task.user
        if waited_s is not None:
            _note_admission(entry, row, waited_s=waited_s)
        if not submission.is_committed:
            self._check_room(entry, row, is_delayed=submission.delay_s > 0, interrupts=interrupts)
        if not is_in_order:  # Last, so that a repeat still succeeds and an invalid one gets its own error.
            raise Refused(RefusalReason.PRECONDITION, "the submission that it follows was not accepted with it")
        if task.thread:
            self._prepare_thread(tenant, submission)

        task.sequence = self._sequences.next(now_ms)
        if task.thread:
            self._turns.begin(tenant, row, submission.message, replaces=submission.rewind.position)
        self._placement.add(entry, row, submission)
        if interrupts:
            self._messages.interrupt(entry, task)
        if task.thread in context.delivery_tasks:
            self._notices.on_accepted(entry, task)
        return True

    def accept_as_dead_letter(
        self, submission: TaskSubmission, refusal: CoordinatorError, *, instance_pool: str = ""
    ) -> None:
        """Store refused work that nobody can be asked to send again, such as a schedule's run, unless its task exists.

        `instance_pool` is as for `validation.unadmitted_row`.
        """
        context = self._context
        tenant = self._tenants.get(model.tenant_of(submission))
        if self._table.row(tenant, submission.id):
            return
        now_ms = context.clock.wall_ms()
        row = validation.unadmitted_row(
            submission, instance_pool=instance_pool, catalog=context.catalog, settings=context.settings, now_ms=now_ms
        )
        lifecycle.finish(row, lifecycle.FAILED, now_ms, error=validation.describe_refusal(refusal))
        row.task.sequence = self._sequences.next(now_ms)
        self._placement.add(LiveTask(row.task, tenant, self._table.source), row, submission)

    def _accept_control(
        self, tenant: Tenant, row: TaskRow, submission: TaskSubmission, *, control: ControlMessage, now_ms: int
    ) -> None:
        """Store and answer a message that the owner handles itself, such as a request to stop.

        Its task is never queued, and it withdraws no open approval.
        """
        thread = submission.thread
        if not control.turns_to_stop:  # See `is_exempt_from_limits`.
            self._tenants.check_bytes(tenant, 1)
            check_post(tenant, read_head(tenant, thread), submission)
        if submission.HasField("rewind"):
            check_rewind(tenant, thread, submission.rewind)
            self._rewinds.apply(tenant, thread, submission.rewind)

        row.task.sequence = self._sequences.next(now_ms)
        self._turns.begin(tenant, row, submission.message, control=control.kind)
        self._control_messages.carry_out(tenant, row, control, now_ms=now_ms)
        self._placement.add(LiveTask(row.task, tenant, self._table.source), row, submission)

    def is_exempt_from_limits(self, tenant: Tenant, submission: TaskSubmission) -> bool:
        """Return whether a submission is a stop message that cancels a turn, and so bypasses the user's limits.

        A user must always be able to stop a turn, and can do so only once per turn.
        """
        control = self._control_messages.find(tenant, submission)
        return control is not None and bool(control.turns_to_stop)

    def describe_new_turn(self, submission: TaskSubmission) -> QueueEntry | None:
        """Describe an interactive submission for admission control, and change nothing. Raises InvalidRequest.

        Returns:
            None if it needs no admission: its pool is idle, it is a repeat or an answer, or it stops a turn.
        """
        context = self._context
        definition = model.find_definition(context.catalog, submission.name)
        if context.dispatcher.pool(definition.pool).admission.is_idle():
            return None
        tenant = self._tenants.get(model.tenant_of(submission))
        if submission.is_check or submission.delay_s > 0 or self._table.row(tenant, submission.id):
            return None
        if self._codes.find_approval(tenant, submission) or self._stops_a_turn(tenant, submission):
            return None
        return self.describe_turn(submission)

    def describe_turn(self, submission: TaskSubmission) -> QueueEntry:
        """Return the entry that a turn has once it is admitted. Raises InvalidRequest."""
        context = self._context
        definition = model.find_definition(context.catalog, submission.name)
        # Under overload most turns get no further, so this builds no more of the task than its queue needs.
        priority = validation.priority_of(submission, model.declared_priority(context.catalog, submission.name))
        task = Task(
            id=submission.id, name=definition.name, user=submission.user, pool=definition.pool, priority=priority
        )
        if submission.name in context.catalog.pipelines:
            task.pipeline.definition.CopyFrom(context.catalog.pipelines[submission.name])
        entry = QueueEntry(task, self._table.source)
        entry.mark_admitted()
        return entry

    def _stops_a_turn(self, tenant: Tenant, submission: TaskSubmission) -> bool:
        """Return whether a message stops or interrupts a turn that no earlier message has stopped or interrupted."""
        context = self._context
        control = self._control_messages.find(tenant, submission)
        if control:  # One that stops nothing is still stored, and can be repeated without end.
            return bool(control.turns_to_stop)
        if tenant not in self._lines.by_tenant or not validation.interrupts(submission, context.catalog):
            return False
        now_ms = context.clock.wall_ms()
        row = validation.admit(submission, catalog=context.catalog, settings=context.settings, now_ms=now_ms)
        line = self._lines.find(LiveTask(row.task, tenant, self._table.source), row)
        return line is not None and len(line.tasks) == 1

    def _prepare_thread(self, tenant: Tenant, submission: TaskSubmission) -> None:
        """Make the last checks of a turn. Then keep its attachments, and stop the turns that its message overrides."""
        thread = submission.thread
        is_rewind = submission.HasField("rewind")
        head = read_head(tenant, thread)
        attachments = check_post(tenant, head, submission)
        if is_rewind:
            check_rewind(tenant, thread, submission.rewind)

        if attachments:
            tenant.apply(attachments)
        if is_rewind:
            self._rewinds.apply(tenant, thread, submission.rewind)
            head = read_head(tenant, thread)
        if head and head.turns:
            self._withdrawals.before_message(tenant, head, submission.message.unix_ms)

    def _check_room(self, entry: LiveTask, row: TaskRow, *, is_delayed: bool, interrupts: bool) -> None:
        """Raise if a new task's user, queue or pipeline is full, or if it would miss its deadline."""
        task = row.task
        self._tenants.check_bytes(entry.tenant, validation.CHILD_SHARES if task.caller_id else 1)
        if row.keeps_key:
            self._tenants.check_room_for_key(entry.tenant)
        buffer = 0
        if entry.stage and not is_delayed:
            buffer = task.pipeline.definition.stages[0].buffer or model.DEFAULT_STAGE_BUFFER
        # The queues as they are now say nothing of a delayed task, or of one that stops the task ahead of it.
        is_predictable = task.has_deadline and not is_delayed and not interrupts
        line_wait_s = self._line_wait_s(entry, row) if is_predictable else None
        self._context.dispatcher.pool(task.pool).queue_limits.check(entry, buffer, line_wait_s)

    def _line_wait_s(self, entry: LiveTask, row: TaskRow) -> float:
        line = self._lines.find(entry, row) if row.task.serial else None
        ahead = islice(line.tasks, 1, deadlines.LINE_COUNTED_MAX) if line else ()  # The head may be about to end.
        forecast = self._context.dispatcher.pool(entry.pool).forecast
        return forecast.line_wait_s(ahead, entry.user, self._context.clock.monotonic())


def _note_admission(entry: LiveTask, row: TaskRow, *, waited_s: float) -> None:
    """Let an admitted turn go first. Its wait counts towards its latency and its deadline, like any queueing."""
    task = row.task
    waited_ms = round(1000 * waited_s)
    entry.mark_admitted()
    task.latency_origin_unix_ms = task.due_unix_ms - waited_ms
    if task.has_deadline:
        task.expires_unix_ms -= waited_ms
        entry.expires_ms = task.expires_unix_ms
