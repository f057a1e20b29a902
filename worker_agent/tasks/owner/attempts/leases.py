"""Start, adopt and end attempts. No I/O.

An attempt's random id is durable in its task's row before its instance hears of it. ahead.py may have stored it while
the task was waiting. The id leaves the row in the same write that gives the task its next state. node.py decides when
an instance has lost an attempt.
"""

from __future__ import annotations

import math
from itertools import islice

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptResult, OwnerMessage
from coordinator.api.v1.journal_pb2 import TaskRow
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, AttachedInstance
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.attempts.ahead import may_start_at_once, new_attempt_id
from worker_agent.tasks.owner.attempts.assignments import build_assignment
from worker_agent.tasks.owner.attempts.awaits import Awaits
from worker_agent.tasks.owner.attempts.budgets import Budgets
from worker_agent.tasks.owner.attempts.histories import Histories
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.operations.notices import ChannelNotices
from worker_agent.tasks.owner.queueing.lines import SEARCHED_MAX
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.reading.reasons import RELATIVES_DEPTH_MAX
from worker_agent.tasks.owner.residents import Residents, adjust_retry
from worker_agent.tasks.owner.store.live import LiveTask, OwnerAttempt
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscribers
from worker_agent.tasks.owner.threads import effects


class Leases:
    """The running attempts of one shard."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        table: TaskTable,
        placement: Placement,
        subscribers: Subscribers,
        residents: Residents,
        awaits: Awaits,
        notices: ChannelNotices,
        control: Control,
        histories: Histories,
    ) -> None:
        self._context = context
        self._clock = context.clock
        self._dispatcher = context.dispatcher
        self._table = table
        self._placement = placement
        self._subscribers = subscribers
        self._residents = residents
        self._awaits = awaits
        self._notices = notices
        self._control = control
        self._histories = histories
        self._budgets = Budgets(context, table=table, residents=residents)
        self.running: dict[OwnerAttempt, None] = {}

    # Starting

    def start(self, entry: LiveTask, instance_id: str) -> None:
        """Store a new attempt of a ready task, and send its assignment to the instance once its claim is durable."""
        pool = self._dispatcher.pools[entry.pool]
        is_additional = pool.limits.is_additional(entry)
        offer = pool.routing.offers[instance_id]
        instance = offer.instance
        row = self._table.row_of(entry)
        task = row.task
        now_ms = self._clock.wall_ms()
        is_claimed = False
        if row.candidates:
            is_claimed = may_start_at_once(entry, row, offer)
            del row.candidates[:]
        if not is_claimed:
            row.attempt_id = new_attempt_id(self._dispatcher.rng)
        lifecycle.start_attempt(
            task, instance_id=instance.id, incarnation=instance.incarnation, due_ms=entry.due_ms, now_ms=now_ms
        )
        task.pool = entry.pool
        task.attempts[-1].app_version = offer.status.app_version[:VERSION_CHARS_MAX]
        if instance.is_stateless and entry.stage:  # Its result must not start a stage with more rights than it has.
            task.pipeline.instance_pool = entry.pool
        row.last_write = 0
        row.holder_address = instance.address
        entry.has_run = True
        self._placement.move(entry, Phase.RUNNING)

        attempt = self._attach(entry, row, instance)
        attempt.is_additional = is_additional
        attempt.offer = offer
        offer.add_unsent(attempt)
        self._table.store(entry.tenant, row)
        message = build_assignment(attempt, self._context, now_ms)
        message.assignment.is_additional = is_additional
        if entry.tenant in self._residents.by_tenant:
            self._residents.complete_assignment(entry, message.assignment)
        if is_claimed:
            attempt.await_start()
            self._assign(attempt, message, instance.heard_sent_s)
        else:
            entry.tenant.later(self._assign, attempt, message, instance.heard_sent_s)

    def _assign(self, attempt: OwnerAttempt, message: OwnerMessage, claimed_s: float) -> None:
        """Send the assignment of a durable attempt, or undo the attempt if its instance no longer takes tasks.

        `claimed_s` is the time on the instance's clock that was last received before the attempt was created.
        """
        offer = attempt.offer
        if offer is None or not attempt.is_current:
            return
        instance = attempt.instance
        offer.remove_unsent(attempt)
        attempt.offer = None
        attempt.heard_at_s = self._clock.monotonic()
        is_still_offered = attempt.pool.routing.offers.get(instance.id) is offer and not offer.status.is_draining
        if not is_still_offered:
            self.withdraw(attempt)
            return
        offer.count_assignment()
        instance.claimed_s = min(instance.claimed_s, claimed_s)
        self._histories.add_to(message.assignment, attempt)
        instance.send(message)
        if offer.demand.priority:  # The demand that the instance was told of has shrunk.
            attempt.pool.request_fill()

    def adopt(self, entry: LiveTask, row: TaskRow) -> OwnerAttempt:
        """Take over the attempt in a stored row, if its instance still holds it."""
        last = row.task.attempts[-1]
        instance = self._dispatcher.instance(last.instance_id)
        if not instance.incarnation:  # It has not connected to this worker, so the row knows best.
            instance.incarnation = last.incarnation
        if instance.incarnation == last.incarnation:
            instance.address = instance.address or row.holder_address
        self._placement.move(entry, Phase.RUNNING)
        attempt = self._attach(entry, row, instance)
        attempt.granted_at_s = -math.inf  # The age of its grant is unknown, so renew it at the next check.
        if not row.candidates:  # Otherwise the next output would be measured as a very late first output.
            row.task.has_output = True
        self.reclaim(attempt)
        return attempt

    def _attach(self, entry: LiveTask, row: TaskRow, instance: AttachedInstance) -> OwnerAttempt:
        pool = self._dispatcher.pool(entry.pool)
        attempt = OwnerAttempt(entry, row, instance=instance, pool=pool, now_s=self._clock.monotonic())
        # This attempt may end the outage, so restart the time to live of the tasks behind it.
        if entry.is_in_outage and entry.line:
            entry.line.held_until_ms = self._clock.wall_ms()
        entry.attempt = attempt
        instance.claims[attempt.id] = attempt
        pool.add_claim(attempt)
        self.running[attempt] = None
        return attempt

    # A claim ahead that an earlier owner has stored. See ahead.py.

    def search(self, entry: LiveTask, row: TaskRow) -> OwnerAttempt:
        """Adopt an attempt that may never have started, as if the first of the row's candidates held it."""
        task = row.task
        candidate = row.candidates[0]
        if task.state == lifecycle.WAITING:
            lifecycle.start_attempt(
                task, instance_id="", incarnation="", due_ms=entry.due_ms, now_ms=self._clock.wall_ms()
            )
        task.attempts[-1].instance_id = candidate.instance_id
        task.attempts[-1].incarnation = candidate.incarnation
        row.holder_address = candidate.address
        entry.has_run = True
        entry.may_claim_ahead = False
        return self.adopt(entry, row)

    def on_denied(self, attempt: OwnerAttempt) -> None:
        """Continue a search, because the candidate which is being asked says that it never had the attempt."""
        if attempt.instance.incarnation == attempt.task.attempts[-1].incarnation:
            self._continue_search(attempt)
        else:  # It cannot speak for its previous process.
            self.lose(attempt, "restarted")

    def _continue_search(self, attempt: OwnerAttempt) -> None:
        """Ask the next candidate. After the last, undo the attempt if all have denied it, or else end it as lost."""
        row = attempt.row
        doubt = attempt.task.attempts[-1].error
        del row.candidates[0]
        if row.candidates:
            self.detach(attempt)
            successor = self.search(attempt.entry, row)
            successor.heard_at_s = attempt.heard_at_s  # All candidates share one lease.
        elif doubt:
            self.end(attempt, AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=doubt))
            self._move_to_front(attempt.entry)
        else:
            self.withdraw(attempt)

    def on_found(self, attempt: OwnerAttempt, holder: AttachedInstance) -> None:
        """End a search, because another instance than the one which is being asked says that it holds the attempt."""
        row = attempt.row
        self.detach(attempt)
        del row.candidates[:]
        row.candidates.add(instance_id=holder.id, incarnation=holder.incarnation, address=holder.address)
        self.end_search(self.search(attempt.entry, row))

    def end_search(self, attempt: OwnerAttempt) -> None:
        """Store that the candidate which is being asked has accepted the attempt."""
        del attempt.row.candidates[:]
        attempt.task.attempts[-1].error = ""
        self._table.store(attempt.tenant, attempt.row)
        attempt.await_start()

    # Keeping

    def reclaim(self, attempt: OwnerAttempt) -> None:
        """Ask the instance to bind the attempt to this worker's stream, and to resend what is not stored."""
        if attempt.offer is None and attempt.instance.wake:
            attempt.reclaimed_at_s = self._clock.monotonic()
            attempt.send(OwnerMessage(reclaim=attempt.row.last_write))
            attempt.notify(attempt.full_notice())

    def renew_grant(self, attempt: OwnerAttempt) -> None:
        """Send the instance a new signed grant, which authorizes its blob, quota and cache requests for this task."""
        attempt.granted_at_s = self._clock.monotonic()
        grant = self._context.grants.issue(attempt.task, attempt.tenant.generation.number, attempt.instance.id)
        attempt.notify(AttemptNotice(grant=grant))

    # Ending

    def detach(self, attempt: OwnerAttempt) -> None:
        """Remove an attempt from memory without changing its task's row."""
        attempt.is_current = False
        attempt.entry.attempt = None
        del attempt.instance.claims[attempt.id]
        attempt.pool.remove_claim(attempt)
        del self.running[attempt]
        if attempt.offer:
            attempt.offer.remove_unsent(attempt)

    def withdraw(self, attempt: OwnerAttempt) -> None:
        """Undo an attempt that its instance has not started, and put the task back at the front of its queue."""
        entry = attempt.entry
        row = attempt.row
        task = row.task
        self.detach(attempt)
        del task.attempts[-1]
        lifecycle.move(task, lifecycle.WAITING)
        row.attempt_id = 0
        if not task.attempts:
            entry.has_run = False
            entry.run = None
        if task.cancel_requested:
            lifecycle.finish(row, lifecycle.CANCELLED, self._clock.wall_ms(), error=lifecycle.CANCEL_REASON)
        self._placement.place(entry.tenant, row)
        self._move_to_front(entry)

    def _move_to_front(self, entry: LiveTask) -> None:
        if entry.phase is Phase.READY:
            self._dispatcher.pool(entry.pool).ready.move_to_front(entry)

    def lose(self, attempt: OwnerAttempt, why: str, *, backs_off: bool = False) -> None:
        """End an attempt as lost, and tell its instance to stop it. A search first asks the other candidates."""
        result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=f"instance {attempt.instance.id} {why}")
        if attempt.row.candidates:
            attempt.revoke(result.error)
            # The row keeps the doubt, so that it survives a further failover.
            attempt.task.attempts[-1].error = f"it may have started, and {result.error}"
            self._continue_search(attempt)
        else:
            self.abort(attempt, result, backs_off=backs_off)

    def abort(self, attempt: OwnerAttempt, result: AttemptResult, *, backs_off: bool = True) -> None:
        """End an attempt that its instance still runs, and tell that to stop it."""
        attempt.revoke(result.error)
        self.end(attempt, result, backs_off=backs_off)

    def end(self, attempt: OwnerAttempt, result: AttemptResult, *, backs_off: bool = True) -> None:
        """Store the end of an attempt, and finish or requeue its task."""
        entry = attempt.entry
        row = attempt.row
        task = row.task
        attempt.unsaved.write()
        if not attempt.has_last_write:
            effects.note_missing_writes(row)
        if attempt.is_start_pending:
            self._context.wants_group_commit = True
        attempt.pool.before_end(attempt, result)
        self.detach(attempt)
        row.attempt_id = 0
        row.last_write = 0
        row.holder_address = ""

        is_resident = entry.is_resident
        if is_resident:
            result = self._residents.on_attempt_end(entry, task, result)
            if attempt.report.resident.state == "idle":  # It returns to a shared process, so the crash must count.
                result.ClearField("crash_group")
        elif result.resident:
            result = self._residents.check_wait(entry.tenant, result, task.attempts[-1].app_version)
        elif result.budget_renews_unix_ms and self._budgets.is_awaited_by_user(task):
            result = self._budgets.result_for(task, result.budget_renews_unix_ms)
        lifecycle.end_attempt(
            row,
            result,
            self._clock.wall_ms(),
            settings=self._context.settings,
            rng=self._dispatcher.rng,
            backs_off=backs_off,
            was_idle=bool(attempt.report.idle_since_unix_ms),
        )
        if is_resident:
            adjust_retry(row, attempt.report.resident.state)

        self._table.remember(row)  # Without its attempt, a lookup would find the older, stored row.
        if task.state == lifecycle.WAITING:
            self._requeue(attempt, result)
        else:
            self._placement.place(entry.tenant, row)
        attempt.pool.after_end(attempt, result)
        if result.budget_renews_unix_ms:
            for turn_id in self._budgets.turns_behind(entry):
                self._end_over_budget(entry.tenant, turn_id, result.budget_renews_unix_ms)
        if is_resident:
            self._residents.restart_if_awaited(entry)

    def _end_over_budget(self, tenant: Tenant, turn_id: str, renews_unix_ms: int) -> None:
        """End a turn that waits for a task which is over budget, and cancel its children as a Stop would."""
        row = self._table.row(tenant, turn_id)
        if row is None:
            return
        result = self._budgets.result_for(row.task, renews_unix_ms)
        attempt = self._table.attempt_of(turn_id)
        if attempt:
            self.abort(attempt, result)
        elif row.task.state == lifecycle.WAITING:
            row.task.error_code = result.error_code
            lifecycle.finish(row, lifecycle.FAILED, self._clock.wall_ms(), error=result.error)
            self._placement.place(tenant, row)
        self._control.cancel(tenant, row, is_descendant=True)

    def _requeue(self, attempt: OwnerAttempt, result: AttemptResult) -> None:
        task = attempt.task
        if any(self._awaits.has_ended(attempt, each) for each in task.wait.children):
            lifecycle.wake(task, self._clock.wall_ms())
        lets_next_run = result.steps_aside or result.wait.is_committed or task.pauses
        if lets_next_run:
            self._placement.leave_line(attempt.entry, task.outputs)
        self._subscribers.notify(attempt.tenant, task.id)
        self._placement.place(attempt.tenant, attempt.row)
        if task.state == lifecycle.WAITING and (task.outage_unix_ms or task.pauses):
            self.tell_of_obstacle(attempt)

    def tell_of_obstacle(self, attempt: OwnerAttempt) -> None:
        """Notify the readers and channels of the tasks that an attempt's outage, pause or quota wait may delay.

        Those are its own task, that task's ancestors, and the serial tasks that are queued behind any of them.
        """
        tenant = attempt.tenant
        since_ms = attempt.task.outage_unix_ms or self._clock.wall_ms()
        task = attempt.task
        for _ in range(1 + RELATIVES_DEPTH_MAX):
            entry = self._table.entries.get(task.id)
            line = entry.line if entry else None
            blocked_ids = [each.id for each in islice(line.tasks, SEARCHED_MAX)] if line else [task.id]
            for task_id in blocked_ids:
                self._subscribers.notify(tenant, task_id)
                self._notices.check_later(tenant, task_id, blocker=task, since_ms=since_ms)
            caller = self._table.row(tenant, task.caller_id) if task.caller_id else None
            if caller is None:
                return
            task = caller.task
