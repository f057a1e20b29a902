"""Signal, cancel, wake, redrive and unpause tasks. No I/O.

A running task is only told, and stays as it is until its attempt ends. Any other task changes state at once. Repeating
a signal or a cancellation changes nothing.
"""

from __future__ import annotations

from coordinator.api.v1.dispatch_pb2 import AttemptNotice
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskSignal
from coordinator.common.model.errors import Forbidden, InvalidRequest, RefusalReason, Refused, TaskFinished
from coordinator.common.model.keys import SYSTEM_USER
from coordinator.common.model.unset_lists import LISTS_VERSION_MIN
from coordinator.fleet.tasks import differences, model
from coordinator.fleet.tasks.waits import check_room, is_awaited
from worker_agent.tasks.dispatcher.obstacles import ended_attempts
from worker_agent.tasks.owner import lifecycle, questions, validation
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations import repeats
from worker_agent.tasks.owner.operations.propagation import Propagation
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.retention import Retention
from worker_agent.tasks.owner.schedules import Schedules
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.threads.answers import Answers
from worker_agent.tasks.owner.threads.rows import is_superseded, is_withdrawn, open_approval
from worker_agent.tasks.owner.threads.turns import Turns

WATCHERS_MAX = 100


class Control:
    """Signals, cancels, redrives and unpauses one shard's tasks, on behalf of callers and other tasks."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        tenants: Tenants,
        table: TaskTable,
        placement: Placement,
        propagation: Propagation,
        turns: Turns,
        answers: Answers,
        schedules: Schedules,
        residents: Residents,
        retention: Retention,
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._tenants = tenants
        self._table = table
        self._placement = placement
        self._propagation = propagation
        self._turns = turns
        self._answers = answers
        self._schedules = schedules
        self._residents = residents
        self._retention = retention

    def signal(self, tenant: Tenant, row: TaskRow, signal: TaskSignal, digest: bytes = b"") -> None:
        """Store a signal, and notify or wake its task. A caller's signal has the `digest` of its value.

        Raises TaskFinished, Forbidden, QueueFull, Refused or InvalidRequest.
        """
        row = self._table.current(tenant, row)
        if row.task.state == lifecycle.TAKEN:  # Its taker's handler is the one that can wait for it.
            row = self._table.row(tenant, row.task.taker_id) or row
        task = row.task
        is_repeat = signal.id in row.signal_ids or any(each.id == signal.id for each in task.signals)
        if is_repeat:
            repeats.check_signal(row, signal, digest)
            return
        if task.state in model.FINAL_STATES:
            if signal.answers:  # "Has succeeded" would read as if the answer had counted.
                raise TaskFinished(questions.describe_closed(task, signal))
            state = model.state_name(task.state)
            raise TaskFinished(f"task {task.id} has already ended as {state}, so it cannot take signal {signal.name!r}")
        if task.cancel_requested and is_withdrawn(tenant, task):
            raise TaskFinished(
                f"a later message has cancelled task {task.id}, so it cannot take signal {signal.name!r}"
            )

        attempt = self._table.attempt_of(task.id)
        wait = attempt.report.wait if attempt else task.wait
        ends_wait = is_awaited(wait, signal)
        if signal.name in wait.signals and not ends_wait:
            raise questions.wrong_sender_error(task, signal)
        consumed_ids = attempt.unsaved.consumed if attempt else []
        pending = [each for each in task.signals if each.id not in consumed_ids]
        check_room(task.id, pending, signal, wait)
        self._tenants.check_bytes(tenant, validation.AWAITED_SIGNAL_SHARES if ends_wait else 1)
        question = None
        if signal.answers:
            approval_id = open_approval(tenant, task, signal.name)
            question = questions.check_answer(task, signal, approval_id=approval_id, now_ms=self._clock.wall_ms())
        questions.check_fit(task, signal, wait)

        if task.thread:
            self._answers.on_signal(tenant, task, signal)
        if digest and self._context.cluster_version() >= model.KEPT_KEYS_VERSION:
            repeats.keep_signal(row, signal, digest)
        stored = _add_signal(task, signal, self._clock.wall_ms())
        if self._context.cluster_version() >= LISTS_VERSION_MIN:
            stored.unset_fields = signal.unset_fields
        if question:
            # Its wait may have ended without the owner's knowledge, and the next wait must not take this answer.
            stored.asked_unix_ms = question.asked_unix_ms
            questions.close(task, question)  # It gets no second answer, even once the handler has consumed this one.
        if attempt:
            attempt.notify(AttemptNotice(signals=[stored]))
            self._table.save(tenant, row)
        elif ends_wait:
            self._placement.wake(tenant, row)
        else:
            self._table.save(tenant, row)

    def cancel(self, tenant: Tenant, row: TaskRow, *, is_descendant: bool = False) -> None:
        """Cancel a task and its descendants. If the task has ended, do nothing unless `is_descendant` is set."""
        row = self._table.current(tenant, row)
        task = row.task
        has_ended = task.state in model.FINAL_STATES
        if has_ended and not is_descendant:
            return
        # The children of a finished descendant, and of an item's earlier stages, may still run.
        for stage in self._table.stages_until(tenant, row):
            if stage.has_relatives and not stage.cancels_children:
                stage.cancels_children = True
                self._propagation.start(tenant, stage)
                self._table.save(tenant, stage)
        if has_ended or task.cancel_requested:
            return

        task.cancel_requested = True
        if task.state == lifecycle.WAITING:
            lifecycle.finish(row, lifecycle.CANCELLED, self._clock.wall_ms(), error=lifecycle.CANCEL_REASON)
            self._placement.place(tenant, row)
            return
        # A running task ends with its attempt, and a taken one with its taker or when that gives it back.
        self._table.save(tenant, row)
        attempt = self._table.attempt_of(task.id)
        if attempt:
            attempt.notify(AttemptNotice(is_cancelled=True))

    def add_watcher(self, tenant: Tenant, row: TaskRow, watcher_id: str) -> None:
        """Register a task to be woken when the task in `row` ends. Watchers beyond `WATCHERS_MAX` rely on polling."""
        # A caller in the same tenant is always woken, which saves this write for the most common wait.
        is_implied = watcher_id == row.task.caller_id and model.task_hash(watcher_id) == tenant.hash
        if not is_implied and watcher_id not in row.watchers and len(row.watchers) < WATCHERS_MAX:
            row.watchers.append(watcher_id)
            self._table.save(tenant, row)

    def redrive(self, tenant: Tenant, row: TaskRow) -> None:
        """Queue a dead letter or an expired task again.

        Raises:
            Refused: It is trimmed, a system user's or a superseded turn, its schedule has an unfinished run, or it is
                still not admitted.
        """
        task = row.task
        if SYSTEM_USER.fullmatch(task.user):  # See `Endings.end`.
            raise Refused(
                RefusalReason.PRECONDITION,
                f"task {task.id} cannot run again, because {task.name} keeps no message after it has ended; "
                f"drop it with `clusterctl queues drop {task.id}`",
            )
        if task.is_trimmed:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"task {task.id} cannot run again, because its arguments and steps were deleted when its shard reached "
                "tasks.history_bytes_max; submit it again with a new idempotency key",
            )
        if is_superseded(tenant, task):  # It would carry out a withdrawn request, and the thread would hide that.
            raise Refused(
                RefusalReason.PRECONDITION,
                f"did not redrive task {task.id}, because an edit, a regeneration or a reset has replaced its turn in "
                f"thread {task.thread!r}; drop it with `clusterctl queues drop {task.id}`. "
                "Any other selected task that can run again was redriven",
            )
        if task.resident_memory_mb:  # A newer task may be running it.
            self._retention.delete(tenant, row)
            self._residents.restart(tenant, task.name)
            return
        admitted = self._admit_again(row) if row.HasField("unadmitted") else None
        if task.schedule:
            self._schedules.claim_redrive(tenant, task)
        if admitted:  # Only now can nothing refuse the redrive.
            row.CopyFrom(admitted)
            task = row.task
        lifecycle.redrive(task, self._clock.wall_ms())
        if task.thread:
            self._turns.reopen(tenant, task)
        row.cancels_children = False
        row.ClearField("told_until")
        self._placement.place(tenant, row)

    def _admit_again(self, row: TaskRow) -> TaskRow:
        try:
            return validation.admit_again(row, catalog=self._context.catalog, settings=self._context.settings)
        except (InvalidRequest, Forbidden) as refusal:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"task {row.task.id} still cannot start ({validation.describe_refusal(refusal)}); deploy code that "
                f"accepts it, or drop it with `clusterctl queues drop {row.task.id}`",
            ) from None

    def keep_replies(self, tenant: Tenant, row: TaskRow) -> None:
        """Resume a task that a changed model call has paused, answering the changed calls with the recorded replies.

        Raises:
            Refused: The task is not paused, or not in a way that a recorded reply can resolve.
        """
        row = self._table.current(tenant, row)
        task = row.task
        is_paused = task.pauses > 0 and task.state not in model.FINAL_STATES
        if not is_paused and task.accepted_differences:
            return  # The request has been repeated.
        if not is_paused:
            raise Refused(
                RefusalReason.PRECONDITION, f"task {task.id} is not paused; see `clusterctl tasks show {task.id}`"
            )
        if not task.difference.can_keep_reply:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"task {task.id} is not paused by an edited model call or question, so no reply can end its pause: "
                f"{differences.describe(task.difference)}; roll back, use ctx.patched, or cancel the task",
            )

        paused_version = ended_attempts(task)[-1].app_version
        lifecycle.accept_difference(task, task.difference.id, app_version=paused_version)
        attempt = self._table.attempt_of(task.id)
        if attempt:
            self._table.save(tenant, row)
            attempt.ask_to_yield()  # It began without this, and may wait for minutes before it pauses again.
        elif task.HasField("wait"):
            self._placement.wake(tenant, row)
        else:
            self._table.save(tenant, row)

    def keep_replies_ahead(self, tenant: Tenant, row: TaskRow, difference_id: str) -> bool:
        """Let a waiting task reuse its recorded model replies despite a code change that has not paused it yet.

        Return False if the replay mismatch `difference_id` cannot concern the task, or is already accepted for it.

        The task is replayed at once and then waits again, so its journal has the acceptance before the next deployment.

        Raises:
            Refused: Its pool does not run exactly one version of the app.
        """
        row = self._table.current(tenant, row)
        task = row.task
        is_resident = task.resident_memory_mb > 0
        sleeps_with_journal = task.state == lifecycle.WAITING and row.steps > 0 and not is_resident
        if not sleeps_with_journal or task.pauses or not differences.may_concern(difference_id, task.name):
            return False
        versions = self._placement.served_versions(task)
        if len(versions) != 1:
            raise Refused(
                RefusalReason.PRECONDITION,
                f"pool {task.pool!r} runs {len(versions)} versions of the app, so it is unclear for which one waiting "
                f"tasks such as {task.id} should keep their replies; repeat this when it runs one",
            )
        [version] = versions
        is_pending = difference_id in task.pending_differences and task.pending_app_version == version
        is_applied = difference_id in task.accepted_differences and task.attempts[-1].app_version == version
        if is_pending or is_applied:
            return False  # The request has been repeated.

        lifecycle.accept_difference(task, difference_id, app_version=version)
        if task.HasField("wait"):
            self._placement.wake(tenant, row)
        else:
            self._table.save(tenant, row)
        return True


def _add_signal(task: Task, signal: TaskSignal, now_ms: int) -> TaskSignal:
    # Give each signal a distinct time, because a wait for several names takes the earliest signal.
    sent_ms = max(now_ms, task.signals[-1].sent_unix_ms + 1) if task.signals else now_ms
    return task.signals.add(
        id=signal.id, name=signal.name, value=signal.value, sender=signal.sender, sent_unix_ms=sent_ms
    )
