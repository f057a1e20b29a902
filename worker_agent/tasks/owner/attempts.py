"""The owner's side of one attempt: its assignment, its writes and its requests. Pure.

A *lazy* write is one that the handler does not wait for. It stays in memory, where readers see its output, until the
next write that is not lazy or until `save`.

If a commit's state changes are refused, the owner ends the attempt. Replying with the error would not be safe: after a
failover the instance would resend the write, and the new owner would conclude from its number that it was applied.
"""

from __future__ import annotations

import json
import math
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import islice

from google.protobuf.message import DecodeError

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import (
    AttemptMessage,
    AttemptNotice,
    AttemptReply,
    AttemptReport,
    AttemptRequest,
    AttemptResult,
    AttemptWrite,
    ChildRequest,
    Letter,
    OwnerMessage,
    TurnChanges,
)
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest, WriteRequest
from coordinator.api.v1.task_pb2 import JournalEntry, TaskSubmission
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    Overloaded,
    PayloadTooLarge,
    QueueFull,
    RefusalReason,
    Refused,
    VersionConflict,
)
from coordinator.common.model.keys import SCHEDULE_PREFIX, SYSTEM_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX, is_file_key
from coordinator.features.schedules.model import ARGUMENTS_BYTES_MAX, check_name
from coordinator.features.tasks import model
from coordinator.features.tasks.ownership import require_cross_user
from coordinator.features.tasks.waits import USER, check_signal_form, set_sender
from worker_agent.data.state import writes
from worker_agent.data.state.limits import HOW_TO_FREE
from worker_agent.data.state.writes import Accept, Refuse
from worker_agent.tasks.dispatcher.instances import AttachedInstance, Claim, Offer
from worker_agent.tasks.dispatcher.load import VERSION_CHARS_MAX
from worker_agent.tasks.dispatcher.queues import Phase
from worker_agent.tasks.owner import admission, letters, lifecycle, queries, residents, secrets, serial, threads
from worker_agent.tasks.owner.requests import CheckChild, Watch
from worker_agent.tasks.owner.rows import LINES, OUTPUTS, RELATIVES, RETRACTIONS, ROW_BYTES, STEPS, Tails, log_prefix
from worker_agent.tasks.owner.serial import LiveTask

STORE_S = 0.75
"""How long a lazy write may stay in memory. Adding `node.CHECK_S`, it is stored within a second."""
WRITE_BYTES_MAX = 13 << 20
"""A write must fit, with other data, into a replication message of at most 16 MiB."""
OUTPUT_BYTES_MAX = 4 << 20
"""The limit for one output value or retraction, which shares a message with the output of other users."""
DELAYED_CHILDREN_MAX = 10_000
"""The limit on the children in one commit."""
BACKLOG_BYTES_MAX = 256 << 20
"""Requests are refused while this much is waiting to be sent. A ten-byte request can have a reply of megabytes."""
INLINE_JOURNAL_BYTES = 64 << 10
WAITING_SHARE = 4
"""At each commit point after its first, a task's journal must be within tasks.history_bytes_max divided by this. That
setting is also the storage budget of the whole shard."""
USER_BUDGETS = 4
"""A user's unfinished tasks and dead letters may grow to this many times tasks.history_bytes_max in total.
tasks.user_bytes_max does not bound them, because it is not applied to journal writes."""
FULL_WAIT_BYTES = 512
"""A wake condition of up to this size is accepted even if the user is over the storage limit."""
AWAITED_MAX = 100_000
RECHECK_S_MIN, RECHECK_S_MAX = 0.1, 3.0
"""Bounds of the interval at which a running task polls the tasks that it awaits. The interval doubles each time."""


class OwnerAttempt(Claim):
    """A running task. Create it with `start` or `adopt`."""

    entry: LiveTask

    def __init__(self, entry: LiveTask, row: TaskRow, instance: AttachedInstance) -> None:
        self.home, self.owner, self.row = entry.home, entry.home.owner, row
        super().__init__(row.attempt_id, entry, row.task, instance, self.owner.clock.monotonic())
        self.pool = self.owner.dispatcher.pool(entry.pool)
        self.number = row.task.attempts[-1].number
        self.offer: Offer | None = None
        """Set until the assignment has been sent."""
        self.is_current = True
        self.outputs: list[JournalEntry] = []
        """The output entries that are not stored yet."""
        self.hidden_from: float = math.inf
        """The index of the first retraction that is not durable. A crash must not undo one that a reader has seen."""
        self.consumed: list[str] = []
        self.awaited: dict[str, list[int]] = {}
        """By awaited task id, the numbers of the unanswered requests for its result."""
        self.store_at_s = self.recheck_at_s = math.inf
        self.granted_at_s = self.reclaimed_at_s = self.heard_at_s
        self._awaiting_since_s = 0.0
        self._received = self._applied = row.last_write
        self._steps: list[bytes] = []
        self._lines: list[bytes] = []
        self._tails: Tails = {}
        self._unsaved_bytes = self._held_reply_bytes = 0
        self._blocked: deque[AttemptWrite] | None = None
        """A commit that waits for the user's pending writes, and the writes after it."""
        self._ended_ids: set[str] = set()
        """The awaited tasks in other homes that are known to have ended."""
        self._has_waited = row.task.pauses > 0  # A task that was paused will probably block again during its replay.
        self._must_yield = self._has_waited and self.owner.has_followers_in_line(entry)
        # This attempt may end the outage, so restart the time to live of the tasks behind it.
        if entry.is_in_outage and entry.line:
            entry.line.held_until_ms = self.owner.clock.wall_ms()
        entry.attempt = instance.claims[self.id] = self
        self.pool.claims[self] = self.owner.attempts[self] = None

    @classmethod
    def start(cls, entry: LiveTask, offer: Offer) -> None:
        """Claim a ready task, and send the assignment once that is durable."""
        home, owner, instance = entry.home, entry.home.owner, offer.instance
        task, now_ms = (row := owner.row_of(entry)).task, owner.clock.wall_ms()
        lifecycle.start_attempt(task, instance.id, instance.incarnation, entry.due_ms, now_ms)
        task.pool, task.attempts[-1].app_version = entry.pool, offer.status.app_version[:VERSION_CHARS_MAX]
        if instance.is_stateless and entry.stage:
            task.pipeline.instance_pool = entry.pool
        row.attempt_id, row.last_write = owner.dispatcher.rng.getrandbits(63) + 1, 0
        row.holder_address, entry.has_run = instance.address, True
        owner.move(entry, Phase.RUNNING)
        attempt = cls(entry, row, instance)
        attempt.offer, offer.unsent[attempt] = offer, attempt.heard_at_s
        owner.store(home, row)
        home.later(attempt._assign, attempt._assignment(now_ms), instance.heard_sent_s)

    @classmethod
    def adopt(cls, entry: LiveTask, row: TaskRow) -> None:
        """Take over the attempt in a stored row, if its instance still holds it."""
        last = row.task.attempts[-1]
        instance = entry.home.owner.dispatcher.instance(last.instance_id)
        if not instance.incarnation:
            instance.incarnation = last.incarnation
        if instance.incarnation == last.incarnation:
            instance.address = instance.address or row.holder_address
        attempt = cls(entry, row, instance)
        # Set has_output, or the next output would be measured as a very late first output.
        attempt.granted_at_s, row.task.has_output = -math.inf, True
        attempt.reclaim()

    def _assignment(self, now_ms: int) -> OwnerMessage:
        task, row, home, context = self.task, self.row, self.home, self.owner.context
        message = OwnerMessage(attempt_id=self.id)
        sent, generation = message.assignment, home.generation.number
        sent.task_id, sent.attempt, sent.name, sent.user, sent.pool = (
            task.id,
            self.number,
            task.name,
            task.user,
            task.pool,
        )
        sent.arguments, sent.priority, sent.timeout_s = home.arguments(row), task.priority, task.timeout_s
        sent.submitted_unix_ms, sent.generation = task.submitted_unix_ms, generation
        sent.grant = context.grants.issue(task, generation, self.instance.id)
        sent.user_key = context.grants.user_key(task.user, generation)
        sent.may_be_full = task.name in context.refusals.of(self.heard_at_s, task.user)
        if task.has_deadline:
            sent.deadline_unix_ms = task.expires_unix_ms
            sent.timeout_s = min(task.timeout_s, lifecycle.time_left_s(task, now_ms))
        if task.trace_context:
            sent.trace_context.update(task.trace_context)
        if self.number > 1 or task.signals or row.HasField("interruption"):
            sent.isolate, sent.restarts, sent.steps, sent.outputs = task.isolate, task.restarts, row.steps, task.outputs
            sent.pauses = task.pauses
            sent.notice.CopyFrom(self._notice())
            if row.log_bytes <= INLINE_JOURNAL_BYTES:
                journal = home.read_log(row, STEPS, 0) + home.read_log(row, OUTPUTS, 0)
                sent.journal.extend(journal if len(journal) == row.steps + task.outputs else ())
        if task.thread:
            sent.thread, sent.thread_position = task.thread, task.thread_position
        if home.residents:
            residents.complete_assignment(self.entry, sent)
        sent.log_bytes, sent.claimed_unix_ms = row.log_bytes, now_ms
        return message

    def _notice(self) -> AttemptNotice:
        """Return a notice with everything that the attempt may have missed, such as signals and a cancellation."""
        pending = [each for each in self.task.signals if each.id not in self.consumed]
        notice = AttemptNotice(signals=pending, is_cancelled=self.task.cancel_requested, must_yield=self._must_yield)
        notice.must_leave = self.home.is_suspended
        if self.row.HasField("interruption"):
            notice.interruption.CopyFrom(self.row.interruption)
        return notice

    def _assign(self, message: OwnerMessage, claimed_s: float) -> None:
        if (offer := self.offer) is None or not self.is_current:
            return
        offer.unsent.pop(self, None)
        self.offer, self.heard_at_s = None, self.owner.clock.monotonic()
        if self.pool.offers.get(self.instance.id) is offer and not offer.status.is_draining:
            offer.assignments += 1
            self.instance.claimed_s = min(self.instance.claimed_s, claimed_s)
            self.instance.send(message)
            if offer.demand.priority:
                self.owner.dispatcher.changed_pools.add(self.pool)
        else:
            self._withdraw()

    # Messages to the instance

    def _send(self, message: OwnerMessage) -> None:
        message.attempt_id = self.id
        self.home.later(self.instance.send, message)

    def notify(self, notice: AttemptNotice) -> None:
        """Send a notice to the instance once the changes so far are durable."""
        self._send(OwnerMessage(notice=notice))

    def ask_to_yield(self) -> None:
        """Ask the attempt to suspend at a commit point for a task behind it in line. Do nothing if it never waited."""
        if self._has_waited and not self._must_yield:
            self._must_yield = True
            self.notify(AttemptNotice(must_yield=True))

    def reclaim(self) -> None:
        """Ask the instance to bind the attempt to this worker's stream, and to resend what is not stored."""
        if self.offer is None and self.instance.wake:
            self.reclaimed_at_s = self.owner.clock.monotonic()
            self._send(OwnerMessage(reclaim=self.row.last_write))
            self.notify(self._notice())

    def renew_grant(self) -> None:
        """Send the instance a new signed grant, which authorizes its blob, quota and cache requests for this task."""
        self.granted_at_s, grants = self.owner.clock.monotonic(), self.owner.context.grants
        self.notify(AttemptNotice(grant=grants.issue(self.task, self.home.generation.number, self.instance.id)))

    def revoke(self, reason: str) -> None:
        """Tell the instance to stop and forget the attempt."""
        self._send(OwnerMessage(revocation=reason))

    # Ending

    def detach(self) -> None:
        """Remove the attempt from memory without changing its task's row."""
        self.is_current, self.entry.attempt = False, None
        del self.instance.claims[self.id], self.pool.claims[self], self.owner.attempts[self]
        if self.offer:
            self.offer.unsent.pop(self, None)

    def _withdraw(self) -> None:
        """Undo an attempt that its instance has not started, and put the task back at the front of its queue."""
        task, entry = self.task, self.entry
        self.detach()
        del task.attempts[-1]
        lifecycle.move(task, lifecycle.WAITING)
        self.row.attempt_id, entry.has_run, entry.run = 0, bool(task.attempts), entry.run if task.attempts else None
        if task.cancel_requested:
            lifecycle.finish(self.row, lifecycle.CANCELLED, self.owner.clock.wall_ms(), lifecycle.CANCEL_REASON)
        self.owner.place(self.home, self.row)
        if entry.phase is Phase.READY:
            self.owner.dispatcher.pool(entry.pool).ready.move_to_front(entry)

    def lose(self, why: str, *, backs_off: bool = False) -> None:
        """End the attempt as lost, and tell its instance to stop it."""
        error = f"instance {self.instance.id} {why}"
        self._abort(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=error), backs_off=backs_off)

    def _abort(self, result: AttemptResult, *, backs_off: bool = True) -> None:
        self.revoke(result.error)
        self._end(result, backs_off=backs_off)

    def _end(self, result: AttemptResult, *, backs_off: bool = True) -> None:
        owner, home, row, task, entry = self.owner, self.home, self.row, self.task, self.entry
        self._write_logs()
        self.pool.before_end(self, result)
        self.detach()
        row.attempt_id, row.last_write, row.holder_address = 0, 0, ""
        if entry.memory_mb:
            residents.on_attempt_end(entry, task, result)
        elif result.resident:
            result = residents.check_wait(home, result, task.attempts[-1].app_version)
        now_ms = owner.clock.wall_ms()
        rng, was_idle = owner.dispatcher.rng, bool(self.report.idle_since_unix_ms)
        lifecycle.end_attempt(row, result, now_ms, owner.settings, rng, backs_off=backs_off, was_idle=was_idle)
        if entry.memory_mb:
            residents.adjust_retry(task, self.report.resident.state)
        owner.remember(row)
        if task.state == lifecycle.WAITING:
            if any(self._has_ended(each) for each in task.wait.children):
                lifecycle.wake(task, now_ms)
            if result.steps_aside or result.wait.is_committed or task.pauses:
                serial.leave(entry, task.outputs)
            owner.notify(home, task.id)
        owner.place(home, row)
        if task.state == lifecycle.WAITING and (task.outage_unix_ms or task.pauses):
            self._tell_of_obstacle()
        self.pool.after_end(self, result)

    def _tell_of_obstacle(self) -> None:
        """Wake the readers of this task, of the tasks in line behind it, and of its ancestors."""
        owner, line, row = self.owner, self.entry.line, self.row
        for each in islice(line.tasks, serial.SEARCHED_MAX) if line else [self.entry]:
            owner.notify(self.home, each.id)
        for _ in range(queries.RELATIVES_DEPTH_MAX):
            if not row.task.caller_id or (caller := owner.row(self.home, row.task.caller_id)) is None:
                return
            owner.notify(self.home, (row := caller).task.id)

    def _has_ended(self, task_id: str) -> bool:
        """Return whether an awaited task is known to have ended, which can happen while the handler is suspending."""
        if not task_id.startswith(f"{self.home.hash:016x}"):
            try:
                self._letter(watch=task_id)
            # It may not watch that task. Waking it only later would reveal when another user's task ended.
            except CoordinatorError:
                return True
            return task_id in self._ended_ids
        row = self.owner.row(self.home, task_id)
        return row is None or self.owner.current(self.home, row).task.state in model.FINAL_STATES

    # Receiving

    def receive(self, message: AttemptMessage) -> None:
        """Apply a message from the instance."""
        self.heard_at_s = self.instance.heard_at_s
        match message.WhichOneof("kind"):
            case "write":
                # A gap in the numbers means that this owner is new. The instance resends the write after `reclaim`.
                if (write := message.write).number == self._received + 1:
                    self._received += 1
                    if self._blocked is None:
                        self._apply(write)
                    else:
                        self._blocked.append(write)
            case "report":
                self._on_report(message.report)
            case "request":
                try:
                    self._on_request(message.request)
                except CoordinatorError as error:
                    self._reply(message.request.number, AttemptReply(error=encode_error(error)))
            case "is_declined" if not self._received:
                self._withdraw()
            case "is_unknown" if self._received or self.task.started_unix_ms >= self.task.attempts[-1].started_unix_ms:
                self.lose("no longer holds it")
            case "is_unknown":
                reason = f"instance {self.instance.id} did not receive the assignment"
                self._end(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason))

    def _on_provider_fault(self, now_ms: int) -> None:
        """React to a model call that begins or ends a wait for its provider."""
        self.owner.dispatcher.changed_pools.add(self.pool)
        if self.entry.line:  # The tasks behind it get their whole time to live once the wait is over.
            self.entry.line.held_until_ms = now_ms
        self._tell_of_obstacle()

    def _on_report(self, report: AttemptReport) -> None:
        task, last, now_ms = self.task, self.task.attempts[-1], self.owner.clock.wall_ms()
        if bool(report.idle_since_unix_ms) != bool(self.report.idle_since_unix_ms):
            self.owner.dispatcher.changed_pools.add(self.pool)
        has_new_fault = report.provider_fault != self.report.provider_fault
        # Copy the report, because a reference to it would keep the whole received frame in memory.
        self.report = AttemptReport.FromString(report.SerializeToString())
        if has_new_fault:
            self._on_provider_fault(now_ms)
        if self.entry.memory_mb:
            residents.on_report(self.entry)
        last.app_version = report.app_version[:VERSION_CHARS_MAX] or last.app_version
        if report.started_unix_ms and not task.started_unix_ms:
            self.pool.meter.on_started(self, now_ms)
            self._store_soon()
        if report.HasField("wait") and (line := self.entry.line):
            self._has_waited, line.held_until_ms = True, now_ms
            if len(line.tasks) > 1:
                self.ask_to_yield()
        elif self._has_waited and self.entry.line:
            self.entry.line.held_until_ms = now_ms

    # Writes

    def _apply(self, write: AttemptWrite) -> None:
        size_bytes, is_commit = write.ByteSize(), write.HasField("changes")
        if not write.is_lazy:
            self.home.cut()
            if write.HasField("usage"):
                lifecycle.note_usage(self.task, write.usage)
        try:
            has_retraction = self._check(write, size_bytes)
            if write.thread_changes:
                threads.check_changes(self.home, self.task, write.thread_changes)
            if is_commit and self.task.cancel_requested:
                self._lines += write.lines
                self._abort(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CANCELLED, error="cancelled by a caller"))
                return
            if write.HasField("lease") and not residents.accept_checkpoint(self.home, write.lease):
                reason = "its resident lost the lease before the checkpoint was stored"
                self._abort(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason))
                return
            if not self._commit(write.changes if is_commit else write.appends):
                self._blocked = deque([write])
                self.home.batch.awaits_state = True
                self.home.later(self._unblock)
                return
        except CoordinatorError as error:
            self._lines += write.lines if size_bytes <= WRITE_BYTES_MAX else ()
            self._abort(_result_of(error))
            return
        self._applied, self._unsaved_bytes = write.number, self._unsaved_bytes + size_bytes
        # Progress resets the failure counts. Otherwise a few unrelated failures over months would end the task.
        if write.is_progress or (is_commit and not write.HasField("result")):
            lifecycle.note_progress(self.task)
            self.pool.on_progress(self.entry)
        if write.outputs:
            self._add_outputs(write, has_retraction)
        if has_events := bool(write.thread_changes):
            threads.apply_changes(self.entry, self.row, write.thread_changes)
        # A consumed signal may have hidden the next question.
        has_events |= bool(write.consumed and self.task.questions)
        if write.is_lazy and not (is_commit or has_retraction or has_events or self._unsaved_bytes >= ROW_BYTES):
            if write.steps or write.lines or write.consumed:
                self._add_entries(write)
            self._store_soon()
            return
        self._add_entries(write)
        if write.HasField("result"):
            self._send(OwnerMessage(ack=write.number))
            self._end(write.result)
            return
        if is_commit:
            self.task.interruptions, self.row.has_committed = 0, True
        self.save()
        if has_events and self.task.questions:
            self.owner.notify(self.home, self.task.id)
        if has_retraction:
            self.home.later(self._show_retractions, self.task.outputs)

    def _unblock(self) -> None:
        blocked, self._blocked = self._blocked or deque(), None
        while blocked and self.is_current:
            self._apply(blocked.popleft())
            if self._blocked is not None:
                self._blocked += blocked
                return

    def _check(self, write: AttemptWrite, size_bytes: int) -> bool:
        """Raise CoordinatorError if a write must end the attempt. Return whether it has a retraction."""
        bytes_max, total_bytes = self.owner.settings.history_bytes_max, self.row.log_bytes + self._unsaved_bytes
        if size_bytes > WRITE_BYTES_MAX:
            raise PayloadTooLarge(f"the task writes {size_bytes} bytes at once; write at most {WRITE_BYTES_MAX}")
        if size_bytes > OUTPUT_BYTES_MAX and any(each.ByteSize() > OUTPUT_BYTES_MAX for each in write.outputs):
            raise PayloadTooLarge(f"the task emits or retracts over {OUTPUT_BYTES_MAX} bytes at once; emit less")
        if write.HasField("result"):
            if total_bytes > bytes_max and (write.steps or write.lines or write.outputs):
                # The final write may cross the limit, but not once the journal is already over it.
                raise _history_error(bytes_max)
            result, is_success = write.result, write.result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
            is_known = result.outcome and result.outcome in task_pb2.AttemptOutcome.values()
            if write.is_lazy or not is_known or is_success != write.HasField("changes"):
                raise InvalidRequest("the instance sent an invalid result")
            if result.ByteSize() > 2 * ROW_INLINE_BYTES_MAX:
                raise PayloadTooLarge(f"the result has {result.ByteSize()} bytes; upload it and send the reference")
            if result.wait.ByteSize() > FULL_WAIT_BYTES:
                self.owner.check_bytes(self.home, admission.CHILD_SHARES)
        elif write.HasField("changes") and self.row.has_committed and total_bytes > bytes_max // WAITING_SHARE:
            raise PayloadTooLarge(
                f"the task waits again with a journal of over {bytes_max // WAITING_SHARE} bytes "
                f"(tasks.history_bytes_max / {WAITING_SHARE}); record less, or replace a loop with ctx.schedule"
            )
        elif total_bytes + size_bytes > bytes_max and total_bytes + size_bytes - write.changes.ByteSize() > bytes_max:
            raise _history_error(bytes_max)
        elif self.home.live_bytes + self.home.totals.bytes > USER_BUDGETS * bytes_max:
            raise PayloadTooLarge(
                f"the journals of its user's unfinished tasks and dead letters exceed {USER_BUDGETS} times "
                "tasks.history_bytes_max; cancel some tasks or drop dead letters, and then redrive this one"
            )
        retractions = [each for each in write.outputs if each.kind != "output"]
        if not all(map(_is_retraction, retractions)):
            raise InvalidRequest("the instance sent an invalid retraction")
        return bool(retractions)

    def _add_outputs(self, write: AttemptWrite, has_retraction: bool) -> None:
        if not self.task.has_output:
            self.pool.meter.on_first_output(self, self.owner.clock.wall_ms())
        if self.task.thread:
            threads.add_outputs(self.entry, self.row, write.outputs)
        for entry in write.outputs:
            entry.attempt = self.number
            self.outputs.append(entry)
            if has_retraction and entry.kind != "output":
                index = self.task.outputs + len(self.outputs)
                self.hidden_from, self.row.has_retractions = min(self.hidden_from, index), True
                self.home.put(f"{log_prefix(self.row)}{RETRACTIONS}{index:08x}", entry.value.encode())
        for follower in self.home.followers.get(self.task.id, ()):
            follower.on_output()

    def _show_retractions(self, until: int) -> None:
        prefix = log_prefix(self.row) + RETRACTIONS
        later = self.home.scan(prefix, f"{prefix}{until:08x}", 1)
        self.hidden_from = int(later[0][0][-8:], 16) if later else math.inf
        self.owner.notify(self.home, self.task.id)

    def _add_entries(self, write: AttemptWrite) -> None:
        self._steps += write.steps
        self._lines += write.lines
        self.consumed += write.consumed

    def _store_soon(self) -> None:
        self.store_at_s = min(self.store_at_s, self.heard_at_s + STORE_S)

    @property
    def has_unsaved_entries(self) -> bool:
        """Whether its journal has entries that are only in memory."""
        return bool(self._unsaved_bytes)

    def save(self) -> None:
        """Store the row with everything that is only in memory, and ack the writes."""
        self._write_logs()
        if self._applied > self.row.last_write:
            self.row.last_write = self._applied
            self._send(OwnerMessage(ack=self._applied))
        self.owner.store(self.home, self.row)

    def _write_logs(self) -> None:
        home, row, task = self.home, self.row, self.task
        if self._steps:
            row.steps, self._steps = home.append(row, STEPS, row.steps, self._steps, self._tails), []
        if self._lines:
            row.lines, self._lines = home.append(row, LINES, row.lines, self._lines, self._tails), []
        if self.outputs:
            entries = [each.SerializeToString() for each in self.outputs]
            task.outputs, self.outputs = home.append(row, OUTPUTS, task.outputs, entries, self._tails), []
        if self.consumed:
            lifecycle.drop_signals(row, set(self.consumed))
            self.consumed = []
        self._unsaved_bytes, self.store_at_s = 0, math.inf

    def _commit(self, changes: TurnChanges) -> bool:
        """Add a handler's changes to the batch, or return False if they must wait. Raises CoordinatorError."""
        if not changes.ByteSize():
            return True
        home, owner, now_ms = self.home, self.owner, self.owner.clock.wall_ms()
        if len(changes.children) > DELAYED_CHILDREN_MAX:
            raise PayloadTooLarge(
                f"the task commits over {DELAYED_CHILDREN_MAX} delayed children at once; submit fewer"
            )
        if children := [self._complete(each) for each in changes.children]:
            owner.check_bytes(home, admission.AWAITED_SIGNAL_SHARES)  # Committed children cannot be refused later.
        for child in children:
            if self.instance.is_stateless:  # An unknown name could be defined with cross_user=True later.
                model.find_definition(owner.context.catalog, child.submission.name)
            child.submission.is_committed, child.submission.is_check = True, False
            admission.admit(child.submission, owner.context.catalog, owner.settings, now_ms)
        if changes.mutations or changes.schedules:
            verdict = home.evaluate(self._state_write(changes, now_ms))
            if isinstance(verdict, Refuse):
                if isinstance(verdict.error, Refused):
                    owner.context.refusals.add(self.heard_at_s, home.user, self.task.name, is_full=verdict.is_full)
                raise verdict.error
            if not isinstance(verdict, Accept):
                return False
            home.apply(verdict)
        for name in changes.schedules:
            owner.touch_schedule(home, name)
        for child in children:
            self._submit(child, None)
        serial.merge(self.entry, self.row, changes.taken[: model.TAKEN_MAX])
        return True

    def _state_write(self, changes: TurnChanges, now_ms: int) -> WriteRequest:
        request = WriteRequest(user=self.home.user, mutations=changes.mutations, include_hidden=True)
        if not all(_is_own_key(each.key) for each in changes.mutations):
            raise Forbidden("a task may change only its user's state")
        for name, value in changes.schedules.items():
            check_name(name)
            if not value:
                request.mutations.add(key=SCHEDULE_PREFIX + name, delete=True)
                continue
            try:
                definition = ScheduleDefinition.FromString(value[: 2 * ARGUMENTS_BYTES_MAX])
            except DecodeError:
                raise InvalidRequest(f"the definition of schedule {name!r} is malformed or too large") from None
            definition.priority_max, definition.changed_unix_ms = self.task.priority_max, now_ms
            definition.instance_pool = self.task.pool if self.instance.is_stateless else ""
            request.mutations.add(key=SCHEDULE_PREFIX + name, put=definition.SerializeToString())
        return request

    # Requests

    def _reply(self, number: int, reply: AttemptReply) -> None:
        reply.number = number
        self._held_reply_bytes += (size_bytes := reply.ByteSize())
        self.home.later(self._send_reply, OwnerMessage(attempt_id=self.id, reply=reply), size_bytes)

    def _send_reply(self, message: OwnerMessage, size_bytes: int) -> None:
        self._held_reply_bytes -= size_bytes
        self.instance.send(message)

    def _check_backlog(self) -> None:
        if self.instance.unsent_bytes + self._held_reply_bytes > BACKLOG_BYTES_MAX:
            raise Overloaded(f"over {BACKLOG_BYTES_MAX} bytes wait for instance {self.instance.id}; read less at once")

    def _on_request(self, request: AttemptRequest) -> None:
        number, home = request.number, self.home
        self._check_backlog()
        request.DiscardUnknownFields()  # They would be stored with a letter.
        match kind := request.WhichOneof("kind"):
            case "read" | "scan":
                query: ReadRequest | ScanRequest = getattr(request, kind)
                query.user, query.include_hidden = home.user, True
                if isinstance(query, ReadRequest):
                    writes.check_read(query)
                    if not all(map(_is_own_key, query.keys)):
                        raise Forbidden("a task may read only its user's state")
                else:
                    query.include_hidden = query.prefix == SCHEDULE_PREFIX
                    writes.check_scan(query)
                home.later(self._read_state, number, query)
            case "steps_after":
                self._reply(number, AttemptReply(entries=home.read_log(self.row, STEPS, request.steps_after)))
            case "outputs_after":
                self._reply(number, AttemptReply(entries=home.read_log(self.row, OUTPUTS, request.outputs_after)))
            case "child":
                self.owner.context.jobs.append(CheckChild(self, number, self._complete(request.child)))
            case "signal":
                check_signal_form(request.signal.signal)
                # An answer comes from a channel. A wait that admits the user admits every task, so this adds no power.
                set_sender(request.signal.signal, USER if request.signal.signal.answers else f"task/{self.task.id}")
                letter = self._letter(
                    signal=task_pb2.SignalTaskRequest(id=request.signal.id, signal=request.signal.signal)
                )
                letters.post(home, letter, partial(self._reply, number))
            case "result_of":
                self._await(number, request.result_of)
            case "is_withdrawn":
                for task_id, numbers in list(self.awaited.items()):
                    if numbers == [number]:
                        del self.awaited[task_id]
                    elif number in numbers:
                        numbers.remove(number)
            case "take":
                self._reply(number, AttemptReply(tasks=serial.take(self.entry, self.task, request.take)))
            case "read_thread":
                self._reply(number, AttemptReply(thread_page=threads.read(home, request.read_thread, Scope())))
            case "list_threads":
                self._reply(number, AttemptReply(thread_list=threads.list_threads(home, request.list_threads, Scope())))
            case "read_secret":
                self._reply(number, AttemptReply(secret=secrets.read(home, request.read_secret)))
            case "checks_room":
                if self.task.name in self.owner.context.refusals.of(self.heard_at_s, home.user):
                    raise Refused(
                        RefusalReason.PRECONDITION,
                        f"the state of user {home.user!r} is full, so task {self.task.name!r} stopped before its next "
                        f"step or model call; {HOW_TO_FREE}, or raise the limit that `clusterctl state describe` shows",
                    )
                self._reply(number, AttemptReply())
            case _:
                raise InvalidRequest("unknown request; the instance may be newer than this worker")

    def _read_state(self, number: int, query: ReadRequest | ScanRequest) -> None:
        """Answer a state read from the applied rows, which by now include every change that preceded the request."""
        message = OwnerMessage(attempt_id=self.id, reply=AttemptReply(number=number))
        try:
            self._check_backlog()
            if isinstance(query, ReadRequest):
                message.reply.read.CopyFrom(self.home.read(partial(writes.read, query)))
            else:
                message.reply.scan.CopyFrom(self.home.read(partial(writes.scan, query)))
        except CoordinatorError as error:
            message.reply.error.CopyFrom(encode_error(error))
        if self.is_current:
            self.instance.send(message)

    def _scope(self) -> Scope:
        """Return whom the task may act for. Raises Forbidden if its instance may not run it at all."""
        task, tasks = self.task, self.owner.context.catalog.tasks
        definition = tasks[task.name] if task.name in tasks else None
        if definition and self.instance.is_stateless:
            require_cross_user(self.instance.id, definition, self.pool.settings)
        limit = model.CLASSES[task.priority_max].name if task.priority_max else ""
        return Scope.of_handler(task.user, bool(definition and definition.cross_user), limit)

    def _letter(self, **content: object) -> Letter:
        letter = Letter(sender_id=self.task.id, only_user=self._scope().user, **content)  # type: ignore[arg-type]
        place = model.task_hash(task_id := letters.addressee(letter))
        is_elsewhere = place != self.home.hash and (self.home.user or place not in model.SYSTEM_HOME_AT)
        if is_elsewhere and letter.HasField("only_user"):
            raise self.owner.not_found(task_id)
        return letter

    def _complete(self, request: ChildRequest) -> ChildRequest:
        """Build a child's submission from the fields that a handler may set, adding parent and id. Raises Forbidden."""
        sent, task = request.submission, self.task
        explicit = model.CLASSES.get(sent.priority)
        self._scope().check(sent.user, sent.name, explicit.name if explicit else "")
        self._check_instance(sent.name)
        child = TaskSubmission(
            **{name: getattr(sent, name) for name in _CHILD_FIELDS},
            idempotency_key=f"{task.id}.{task.submitted_unix_ms}/{sent.idempotency_key}",
            parent_id=task.id,
            caller_id=task.id,
            priority_max=task.priority_max,
            generation=sent.generation if sent.user != task.user and sent.HasField("generation") else None,
        )
        if sent.thread:
            child.thread = sent.thread
            child.message.CopyFrom(sent.message)
        child.id = model.new_task_id(child, self.owner.context.grants.keys().task_id_key)
        return ChildRequest(submission=child, is_detached=request.is_detached)

    def _check_instance(self, name: str) -> None:
        if self.instance.is_stateless:
            admission.check_instance(name, self.task.pool, self.owner.context.catalog, self.owner.settings)

    def on_child_checked(self, number: int, child: ChildRequest, refusal: CoordinatorError | None) -> None:
        """Submit a child whose arguments have been validated, or refuse it."""
        if not self.is_current:
            return
        try:
            if refusal:
                raise refusal
            self._check_instance(child.submission.name)  # The catalog may be newer now.
            if child.submission.is_check:
                admission.admit(child.submission, self.owner.context.catalog, self.owner.settings, 0)
                self._reply(number, AttemptReply(tasks=[task_pb2.Task(id=child.submission.id)]))
            elif not self.task.cancel_requested:  # Otherwise the attempt is about to stop.
                if self.row.log_bytes > self.owner.settings.history_bytes_max:
                    raise _history_error(self.owner.settings.history_bytes_max)
                self._submit(child, number)
                self.save()
        except CoordinatorError as error:
            self._reply(number, AttemptReply(error=encode_error(error)))

    def _submit(self, child: ChildRequest, number: int | None) -> None:
        key = log_prefix(self.row) + RELATIVES + child.submission.id
        self.home.put(key, b"detached" if child.is_detached else b"child")
        self.row.has_relatives, self.row.log_bytes = True, self.row.log_bytes + len(key)
        letter = Letter(submission=child.submission, sender_id=self.task.id)
        letters.post(self.home, letter, None if number is None else partial(self._reply, number))

    # Results of other tasks

    def _await(self, number: int, task_id: str) -> None:
        letter = self._letter(watch=task_id, run_unix_ms=self.task.run_unix_ms)
        if len(self.awaited) >= AWAITED_MAX:
            raise QueueFull(f"the task awaits {AWAITED_MAX} results at once; wait for some of them first")
        if number not in (numbers := self.awaited.setdefault(task_id, [])):
            numbers.append(number)
        self._awaiting_since_s = self.heard_at_s
        self.recheck_at_s = min(self.recheck_at_s, self.heard_at_s + RECHECK_S_MIN)
        self._watch(letter)

    def _watch(self, letter: Letter) -> None:
        if model.task_hash(letter.watch) == self.home.hash:
            self.on_watched(letter.watch, letters.apply(self.owner, letter))
        else:
            self.owner.context.jobs.append(Watch(self, letter))

    def ask_again(self, task_id: str) -> None:
        """Ask again for the outcome of an awaited task, after a hint that it has ended."""
        self._note_end(task_id)
        if task_id in self.awaited:
            with suppress(CoordinatorError):
                self._watch(self._letter(watch=task_id, run_unix_ms=self.task.run_unix_ms))

    def on_watched(self, task_id: str, reply: AttemptReply) -> None:
        """Handle the reply to a `watch` letter: the awaited task's outcome, an error, or empty if it has not ended."""
        if self.is_current and (reply.tasks or reply.HasField("error")):
            self._note_end(task_id)
            for number in self.awaited.pop(task_id, ()):
                self._reply(number, reply)

    def _note_end(self, task_id: str) -> None:
        if not task_id.startswith(f"{self.home.hash:016x}"):
            self._ended_ids.add(task_id)

    def note_recheck(self, now_s: float) -> None:
        """Schedule the next poll of the awaited tasks."""
        delay_s = min(max(now_s - self._awaiting_since_s, RECHECK_S_MIN), RECHECK_S_MAX)
        self.recheck_at_s = now_s + delay_s if self.awaited else math.inf


_CHILD_FIELDS = (
    "name",
    "arguments",
    "user",
    "priority",
    "delay_s",
    "deadline_s",
    "timeout_s",
    "trace_context",
    "is_check",
)


def _history_error(bytes_max: int) -> PayloadTooLarge:
    return PayloadTooLarge(
        f"the task's steps, output and log exceed tasks.history_bytes_max ({bytes_max} bytes); "
        "record less, split the task, or replace an endless loop with ctx.schedule"
    )


def _is_own_key(key: str) -> bool:
    return not key.startswith(SYSTEM_PREFIX) or is_file_key(key)


def _is_retraction(entry: JournalEntry) -> bool:
    with suppress(ValueError, TypeError, RecursionError):
        task_pb2.TaskOutput(retracted=(indexes := json.loads(entry.value)))
        return entry.kind == "retraction" and isinstance(indexes, list) and all(0 < each < 1 << 30 for each in indexes)
    return False


def _result_of(error: CoordinatorError) -> AttemptResult:
    """Return the result of an attempt whose write was refused."""
    if isinstance(error, VersionConflict):
        reason = f"another writer changed state key {error.key!r}"
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason)
    return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=str(error))
