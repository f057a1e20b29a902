"""One attempt of a task: run the handler, serve its requests, and send the result to the task's owner."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeAlias, assert_never

from msgspec.structs import asdict

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptReport, AttemptRequest, AttemptResult, AttemptWrite
from coordinator.api.v1.journal_pb2 import Interruption
from coordinator.common.model import Clock
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    QuotaExceeded,
    QuotaTooSmall,
    Refused,
    TaskCancelled,
)
from coordinator.features.blobs.reference import split_reference
from coordinator.features.tasks import model
from coordinator.features.tasks.history import FAILED_OUTCOMES
from coordinator.features.tasks.router import TaskRouter, task_result
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.errors import user_facing
from worker_agent.handler.commands import AnnounceMessage
from worker_agent.quotas.attempt import AttemptQuotas
from worker_agent.quotas.instance import InstanceFull, InstanceQuotas
from worker_agent.runtime.channel import ChannelClosed, resolved
from worker_agent.runtime.replay.inputs import InputRecorder
from worker_agent.runtime.requests import (
    EVICT,
    LEAVE,
    Append,
    CacheInvalidate,
    CacheVersion,
    Changes,
    CheckSubmission,
    Commit,
    ConfirmLease,
    DropSignals,
    FinishBlob,
    ForgetReads,
    FreezeSandbox,
    Invocation,
    Linger,
    ListBlobs,
    ListSchedules,
    ListThreads,
    Now,
    OpenBlob,
    ReadBlobPart,
    ReadJournal,
    ReadKeys,
    ReadLog,
    ReadSecret,
    ReadState,
    ReadThread,
    ReportResident,
    ReportUsage,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SendSignal,
    SettleTokens,
    StartSandbox,
    StartStep,
    StopForMessage,
    StopSandbox,
    Submit,
    TakePending,
    UseNetwork,
    Wait,
    Wakeup,
    WriteBlobPart,
)
from worker_agent.runtime.workspace.serving import AttemptSandbox
from worker_agent.sandbox.service import Sandboxes
from worker_agent.tasks.executor.blobs import AttemptBlobs, Stored
from worker_agent.tasks.executor.cache_versions import CacheVersions
from worker_agent.tasks.executor.holder import Held, Holder
from worker_agent.tasks.executor.link import DEADLINE_SLACK_MS, OwnerLink
from worker_agent.tasks.executor.log_limit import LineLimiter
from worker_agent.tasks.executor.process import HandlerProcess
from worker_agent.tasks.executor.residents import MemoryReservation, Residents
from worker_agent.tasks.executor.supervisor import Supervisor
from worker_agent.tasks.executor.terminal import Terminal
from worker_agent.tasks.executor.usage import AttemptUsage
from worker_agent.tasks.executor.waiting import FULL, TimeLimit, Waiter, in_memory_s
from worker_agent.telemetry.recorded import RecordedMetrics

Outcome: TypeAlias = task_pb2.AttemptOutcome.ValueType
RELEASE_DELAY_S = 1.0
"""Delay before a task is tried again after this instance could not start it."""
PROGRESS_REPORT_S = 5.0
"""Progress is reported at most this often, so a short task sends no report."""
PATIENCE_S = 3.0
"""See `Invocation.patience_s`. After each pause, `Linger` doubles the total wait, adding at most the task's timeout."""
RESIDENT_LOG_BYTES_MAX = 16 << 20
"""Once a resident's task has logged this much, only its last lines are added, up to as much again. A larger journal
would use up tasks.user_bytes_max, and its user's turns would be refused."""
WARM_UP_S = 20.0
"""A resident's start counts until this long after it is ready, because its first turn loads the rest of its code."""
_LATE_CHILD_ERRORS = ("WouldMissDeadline:", "TaskExpired:", "ExceptionGroup:")

_log = logging.getLogger(__name__)


class Services(NamedTuple):
    """What all attempts of an instance share."""

    holder: Holder
    clock: Clock
    supervisor: Supervisor
    router: TaskRouter
    cache: CacheVersions
    settings: TaskSettings
    quotas: InstanceQuotas
    sandboxes: Sandboxes
    residents: Residents
    recorded: RecordedMetrics
    idle_attempts: set[ExecutorAttempt]
    terminal: Terminal | None = None


class ExecutorAttempt:
    """Runs an assignment, and serves the requests of its handler. `task` ends once the owner has the result."""

    def __init__(self, held: Held, services: Services) -> None:
        assignment = self._assignment = held.assignment
        self.grant = assignment.grant
        """The current signed grant, which the owner renews. Send it with every other request made for the task."""
        self._held = held
        self._services = services
        self._clock = services.clock
        self.link = OwnerLink(services.holder, held, services.clock, self._on_notice, self._on_revoked)
        self._lines = LineLimiter(self._add_line)
        self._stopped: AttemptResult | None = None
        self._process: HandlerProcess | None = None
        self._sandbox: AttemptSandbox | None = None
        self._interruption: Interruption | None = None
        self._is_interruptible = self._has_ended = False
        self._may_be_full = assignment.may_be_full
        self._inputs = InputRecorder()
        self._limit = TimeLimit(assignment, services.clock, self._time_out)
        self.waiter = Waiter(services.clock, self._on_wait_change)
        self._calls: set[asyncio.Future[Any]] = set()
        self._report = AttemptReport()
        self._progress_due_s = services.clock.monotonic() + PROGRESS_REPORT_S
        self._awaited_children, self._stored_tokens = 0, 0.0
        self.reservation: MemoryReservation | None = None
        """Set if the task runs a resident. It then has memory instead of a slot and an allocation."""
        if assignment.resident_memory_mb:
            self.reservation = MemoryReservation(assignment.resident_memory_mb, partial(self.waiter.signal, EVICT))
            self.reservation.idle_s = lambda: self._sandbox.idle_s if self._sandbox else 0
        self.key = (assignment.task_id, assignment.attempt)
        self.user = assignment.user
        self.quotas = AttemptQuotas(services.quotas, assignment, lambda: self.grant, self._add_record)
        if assignment.HasField("notice"):
            self._on_notice(assignment.notice)
        self.task = asyncio.create_task(self._run())

    @property
    def is_waiting(self) -> bool:
        """Whether the attempt holds no slot, because it is idle, awaits a child or runs a resident."""
        return bool(self._awaited_children or self.reservation) or self.waiter.is_idle

    def stop(self, outcome: Outcome, reason: str) -> None:
        """Stop the handler and report this outcome, unless it has already ended."""
        self._stop_with(AttemptResult(outcome=outcome, error=reason))

    def leave(self) -> None:
        """Start no new step, and suspend instead of waiting in memory. The task is released once its steps finish."""
        self.waiter.leave()
        if not self.reservation or (self._process and self._process.is_disconnected):  # A crash must count as one.
            return
        if self.reservation.state in ("queued", "starting"):
            self.stop(task_pb2.ATTEMPT_OUTCOME_RELEASED, "its start was called off")
        else:
            self.waiter.signal(LEAVE)
            self._report_resident("stopping")  # The handler may be busy, and no more turns must come here.

    def _on_notice(self, notice: AttemptNotice) -> None:
        self.grant = notice.grant or self.grant
        if notice.signals or notice.must_yield:
            self.waiter.notify(notice)
        if notice.must_leave:
            self.leave()
        if notice.is_cancelled:
            self.stop(task_pb2.ATTEMPT_OUTCOME_CANCELLED, "cancelled by a caller")
        if notice.HasField("interruption"):
            self._interrupt(notice.interruption)

    def _on_revoked(self, reason: str) -> None:
        self.stop(task_pb2.ATTEMPT_OUTCOME_LOST, reason)
        if terminal := self._services.terminal:
            terminal.show(self._assignment, f"task {self.key[0]}, attempt {self.key[1]} ended: {reason}")

    def _interrupt(self, cause: Interruption) -> None:
        """Tell the handler about a newer message, once it runs. It answers with `StopForMessage`, or continues."""
        self._interruption = cause
        if self._process is not None:
            self._process.call(AnnounceMessage(*self.key, cause.message_id, cause.may_take)).cancel()

    def _stop_with(self, result: AttemptResult) -> None:
        if self._stopped is None:
            self._stopped = result
            if self._is_interruptible:
                self.task.cancel()
            self._cancel_calls()
            if self._sandbox:  # A thread of the handler may be waiting for a program.
                self._sandbox.end()

    def _send_report(self) -> None:
        if not self._has_ended:
            if self.reservation:
                self._report.resident.state = self.reservation.state
                self._report.resident.memory_bytes = self._sandbox.memory_bytes if self._sandbox else 0
            self._services.holder.report(self._held, self._report)

    def note_start(self, started_s: float, *, is_running: bool) -> None:
        """Record when the handler was called. `started_s` is on the host's monotonic clock."""
        if 0 <= (ago_s := time.monotonic() - started_s) < 1e9:
            self._report.started_unix_ms = self._clock.wall_ms() - round(1000 * ago_s)
            if is_running:  # Otherwise the report is sent with the result.
                self._send_report()

    @cached_property
    def _blobs(self) -> AttemptBlobs:
        router = self._services.router.on_behalf_of(lambda: task_pb2.TaskCredential(grant=self.grant))
        return AttemptBlobs(router.blobs, self.key[0], self.user, holds=not self.reservation)

    async def _keep(self, stored: Stored) -> Stored:
        return await self._blobs.keep(stored) if stored and split_reference(stored) else stored

    @cached_property
    def _usage(self) -> AttemptUsage:
        services, clock = self._services, self._clock

        def log(text: str) -> None:
            self.write_log(clock.wall_ms(), text)

        def on_delay(delay_s: float) -> None:  # Time spent throttled counts neither towards the timeout nor as a hang.
            self._limit.extend(delay_s)
            self._note_progress()

        usage = AttemptUsage(
            self.user, services.quotas.rates, services.recorded, clock, lambda: self.grant, log, on_delay
        )
        usage.exempt_until_s = math.inf if self.reservation else 0
        return usage

    def write_log(self, unix_ms: int, text: str) -> None:
        """Add a line to the task's log."""
        self._lines.write(unix_ms, text)
        if terminal := self._services.terminal:
            terminal.show(self._assignment, text)
        self._note_progress()

    def _add_line(self, unix_ms: int, text: str) -> None:
        if not self._has_ended and not (self.reservation and self.link.log_bytes > 2 * RESIDENT_LOG_BYTES_MAX):
            self.link.note(task_pb2.JournalEntry(kind="line", value=text, started_unix_ms=unix_ms))

    def _add_record(self, entry: task_pb2.JournalEntry) -> None:
        """Record a model call or the attempt's inputs. Drop it above half the journal's limit, so it fails no task."""
        bytes_max = self._services.settings.history_bytes_max // 2
        if self.reservation:
            bytes_max = min(bytes_max, RESIDENT_LOG_BYTES_MAX // 2)  # The rest is for its log.
        if not self._has_ended and self.link.log_bytes + entry.ByteSize() <= bytes_max:
            self.link.note(entry)

    def _note_progress(self) -> None:
        """Report progress to the owner, for hang detection, at most once per `PROGRESS_REPORT_S`."""
        if (now_s := self._clock.monotonic()) >= self._progress_due_s:
            self._progress_due_s, self._report.progressed_unix_ms = now_s + PROGRESS_REPORT_S, self._clock.wall_ms()
            self._send_report()

    async def _run(self) -> None:
        holder = self._services.holder
        try:
            result, changes = await self._result_of_run()
            self._is_interruptible = False
            self._cancel_calls()
            self._lines.close()
            if result.outcome in FAILED_OUTCOMES and (inputs := self._inputs.encode()):
                self._add_record(task_pb2.JournalEntry(kind="inputs", value=inputs))
            if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED and self.waiter.condition:
                result.wait.CopyFrom(self.waiter.condition)
            self._send_report()
            self._has_ended = True
            if self._held.is_current:
                self._show(result)
                write = self.link.commit_write(changes) if changes else AttemptWrite()
                write.result.CopyFrom(result)
                with suppress(TaskCancelled):
                    await self._store(write)
        finally:
            self._has_ended = True
            self._services.idle_attempts.discard(self)
            holder.set_has_slot(self._held, False)
            if self.reservation:
                self._release_memory()

    def _release_memory(self) -> None:
        release = partial(self._services.residents.release, self._held.id)
        if self._sandbox and (stopping := self._sandbox.end()) and not stopping.done():
            stopping.add_done_callback(lambda _: release())
        else:
            release()

    def _show(self, result: AttemptResult) -> None:
        if (terminal := self._services.terminal) and result.error:
            outcome = task_pb2.AttemptOutcome.Name(result.outcome).removeprefix("ATTEMPT_OUTCOME_").lower()
            terminal.show(self._assignment, f"task {self.key[0]}, attempt {self.key[1]} {outcome}: {result.error}")

    def _store(self, write: AttemptWrite) -> asyncio.Future[None]:
        """Send a commit or the result with the model usage so far. The returned future is done once it is durable."""
        if (quotas := self.quotas).tokens_charged or quotas.unpriced_calls or quotas.cost_usd:
            write.usage.tokens, write.usage.output_tokens = quotas.tokens_charged, quotas.output_tokens
            write.usage.cost_usd, write.usage.unpriced_calls = quotas.cost_usd, quotas.unpriced_calls
        return self.link.until_stored(self.link.write(write))

    async def _result_of_run(self) -> tuple[AttemptResult, Changes | None]:
        """Return the attempt's result, and its changes if it has succeeded."""
        try:
            return (self._stopped, None) if self._stopped else await self._execute()
        except asyncio.CancelledError:
            if self._stopped is None:
                raise
            return self._stopped, None
        except Exception as error:
            if not isinstance(error, CoordinatorError):
                _log.exception("task %s: internal error", self._assignment.task_id)
            return _result_of(error), None
        finally:
            self.quotas.close()

    async def _execute(self) -> tuple[AttemptResult, Changes | None]:
        assignment, supervisor = self._assignment, self._services.supervisor
        self._is_interruptible = True
        try:
            await (self._admit(self.reservation) if self.reservation else self.quotas.allocate())
            if resident := self._services.residents.reservations.get(assignment.resident_attempt_id):
                resident.expected.add(self.task)
                self.task.add_done_callback(resident.expected.discard)
            if (process := resident.process if resident else None) is None or process.retired.is_set():
                process = await (
                    supervisor.pick_isolated(self.user) if assignment.isolate else supervisor.pick(assignment.pool)
                )
        except (QuotaTooSmall, QuotaExceeded):
            raise
        except CoordinatorError as error:
            outcome = task_pb2.ATTEMPT_OUTCOME_RELEASED
            return AttemptResult(outcome=outcome, error=str(error), retry_after_s=RELEASE_DELAY_S), None
        self._limit.start()
        if self.reservation:
            self.reservation.process = process
        self._process, self._report.app_version = process, process.app_version
        if self._interruption:  # Deliver an early interruption only after the handler has been started.
            asyncio.get_running_loop().call_soon(self._interrupt, self._interruption)
        try:
            handled, changes = await process.run(self, invocation_of(assignment))
        except ChannelClosed:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CRASHED, error=process.exit_reason), None
        finally:
            self._limit.close()
            if self._sandbox:
                self._sandbox.end()
        self._is_interruptible = False
        del (fields := asdict(handled))["started_s"]
        result = AttemptResult(**fields)
        result.is_child_late = self.link.has_late_child and result.error.startswith(_LATE_CHILD_ERRORS)
        return result, changes if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED else None

    async def _admit(self, reservation: MemoryReservation) -> None:
        self._services.residents.reserve(self._held.id, reservation)
        self._update_slot()
        self._send_report()
        await self._services.residents.wait_for_start(reservation)
        self._send_report()

    def _report_resident(self, state: str) -> None:
        if self.reservation:
            self._services.residents.set_state(self.reservation, state)
            self._usage.exempt_until_s = min(self._usage.exempt_until_s, self._clock.monotonic() + WARM_UP_S)
            self._send_report()
            if state == "idle":
                self._store_usage()

    def _store_usage(self) -> None:
        """Store a resident's model calls so far, because it never commits."""
        if self.quotas.tokens_charged != self._stored_tokens:
            self._stored_tokens = self.quotas.tokens_charged
            self._store(AttemptWrite()).cancel()

    async def _confirm_lease(self) -> float:
        while True:
            await self.link.confirm()
            (from_s, until_s), now_s = self._services.holder.exclusive_s(self._held), self._clock.monotonic()
            if from_s <= now_s:
                return until_s - now_s
            await asyncio.sleep(from_s - now_s)

    def _on_wait_change(self) -> None:
        is_idle, idle_attempts, report = self.waiter.is_idle, self._services.idle_attempts, self._report
        # A crash also ends the wait. Do not report that, so that the owner knows that the handler was idle.
        if self._has_ended or self._stopped or (self._process and self._process.is_disconnected):
            return
        if is_idle != (self in idle_attempts):
            (idle_attempts.add if is_idle else idle_attempts.remove)(self)
            self._limit.update(is_idle)
            now_ms = report.progressed_unix_ms = self._clock.wall_ms()
            report.idle_ms += now_ms - (report.idle_since_unix_ms or now_ms)
            report.idle_since_unix_ms = now_ms if is_idle else 0
            self._update_slot()
        report.ClearField("wait")
        if wait := self.waiter.current_wait():
            report.wait.CopyFrom(wait)
        self._send_report()

    def _update_slot(self) -> None:
        """Free the slot while the task waits, or waiting parents could fill the pool and deadlock."""
        if not self._has_ended:
            self._services.holder.set_has_slot(self._held, not self.is_waiting)

    def _time_out(self) -> None:
        self._calls.add(call := asyncio.create_task(self._stop_unless_steps_have_time()))
        call.add_done_callback(self._calls.discard)

    async def _stop_unless_steps_have_time(self) -> None:
        assignment, left_s, step = self._assignment, 0.0, ""
        if self._process and not 0 < assignment.deadline_unix_ms <= self._clock.wall_ms() + DEADLINE_SLACK_MS:
            left_s, step = await self._process.out_of_time(self)
        if left_s:
            self._limit.update(self.waiter.is_idle, renews=True, extra_s=left_s)
            return
        reason = f"timed out after {assignment.timeout_s:g} s"
        if step:
            reason += f" in step {step!r}, which is not started again; give the step a timeout_s or retries"
        self._stop_with(AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_TIMED_OUT, error=reason, is_final=bool(step)))

    def _cancel_calls(self) -> None:
        for call in self._calls:
            call.cancel()

    # Requests from the handler. See runtime/requests.py for their meaning.

    def serve_at_once(self, request: RuntimeRequest) -> asyncio.Future[Any] | None:
        """Serve the frequent requests `Append` and `StartStep` without an asyncio task. None leaves it to `serve`."""
        if self._stopped is None and not self._has_ended:
            if isinstance(request, Append):
                self._note_progress()
                self._inputs.observe(request, None)
                return self._append(request)
            if isinstance(request, StartStep) and (now_ms := self._start_ms()):
                self._note_progress()
                return resolved(now_ms)
        return None

    def _append(self, request: Append) -> asyncio.Future[Any]:
        if request.is_progress:
            self._limit.update(self.waiter.is_idle, renews=True)
        if request.is_lazy:
            self.link.append(request)
            return resolved(None)
        if (stored := self.link.append(request, self._start_ms)) is None:
            return resolved(self._start_ms())
        self._calls.add(stored)
        stored.add_done_callback(self._calls.discard)
        return stored

    def _start_ms(self) -> int | None:
        """Return the current time if a step may start without first asking the owner, or else None."""
        may_start = not self._may_be_full and self._stopped is None and not self.waiter.must_leave
        return self._clock.wall_ms() if may_start and self.link.is_confirmed else None

    async def serve(self, request: RuntimeRequest) -> Response:
        """Serve a request in the current task, which is cancelled if the attempt ends first."""
        # Serve it even after a stop, because the handler must know that its programs have ended.
        if isinstance(request, StopSandbox):
            return await self._dispatch(request)
        is_charge = isinstance(request, ReportUsage | SettleTokens) or (
            isinstance(request, ReserveTokens) and request.is_sent
        )
        if self._stopped is not None and not is_charge:
            raise TaskCancelled(self._stopped.error)
        call = asyncio.current_task()
        assert call is not None
        self._calls.add(call)
        self._note_progress()
        try:
            self._inputs.observe(request, response := await self._dispatch(request))
            return response
        finally:
            self._calls.remove(call)

    async def _dispatch(self, request: RuntimeRequest) -> Response:
        cache, link = self._services.cache, self.link
        match request:
            case ReadState(key):
                return request.respond(await self._keep(await link.read_state(key, request.is_fresh)))
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart() | ListBlobs():
                response = await self._blobs.serve(request)
                if isinstance(part := request.data if isinstance(request, WriteBlobPart) else response, str):
                    await self._usage.pay("disk_mb", len(part) * 3 / 4 / 1e6)  # It is in base64.
                return response
            case StartSandbox() | FreezeSandbox() | StopSandbox():
                assert self._process
                sandboxes, parent = self._services.sandboxes, self._process.temporary
                self._sandbox = self._sandbox or AttemptSandbox(sandboxes, self._usage, parent, self._assignment)
                return await self._sandbox.serve(request)
            case ReportResident(state):
                self._report_resident(state)
                return request.respond(self._clock.wall_ms())
            case ConfirmLease():
                return request.respond(await self._confirm_lease())
            case UseNetwork(size_bytes):
                await self._usage.pay("network_mb", size_bytes / 1e6)
                return request.respond(None)
            case ReadLog() | ReadKeys() | ReadJournal() | ForgetReads() | ListSchedules():
                return await link.serve(request)
            case Submit() | CheckSubmission() | SendSignal() | ReadThread() | ListThreads() | ReadSecret():
                return await link.serve(request)
            case CacheVersion(key):
                return request.respond((await cache.read(key, self._assignment, self.grant), cache.tuning))
            case CacheInvalidate(key):
                return request.respond((await cache.invalidate(key, self._assignment, self.grant), cache.tuning))
            case Append():
                return request.respond(await self._append(request))
            case StartStep(frees_space):
                if not frees_space:
                    await self._check_room()
                await link.confirm()
                return request.respond(0 if self.waiter.must_leave else self._clock.wall_ms())
            case Now():
                return request.respond(self._clock.wall_ms() + 1)  # Rounded up, so that no wait is short.
            case Commit(changes, entries):
                await self._store(link.commit_write(changes, entries))
                link.forget_reads(has_committed=True)
                self._lines.renew()
                self._limit.update(is_idle=False, renews=True)
                self.waiter.note_commit()
                return request.respond(None)
            case Linger():
                linger_s = min(PATIENCE_S * (2 ** min(self._assignment.pauses, 30) - 1), self._assignment.timeout_s)
                if len(self._services.idle_attempts) < FULL:
                    await self.quotas.wait_unallocated(self.waiter.linger(linger_s), lambda _: False)
                return request.respond(None)
            case Wait():
                return request.respond(await self._wait(request))
            case DropSignals(ids):
                if dropped := self.waiter.drop_signals(ids):
                    link.drop_signals(dropped)
                return request.respond(None)
            case ReserveTokens():
                if not request.frees_space and not request.is_sent:
                    await self._check_room()
                return request.respond(await self._reserve_tokens(request))
            case ReportUsage(reservation_id, usage):
                self.quotas.report(reservation_id, usage)
                return request.respond(None)
            case SettleTokens(reservation_id, usage, record):
                self.quotas.settle_tokens(reservation_id, usage, record)
                return request.respond(None)
            case Result(task_id):
                return request.respond(await self._wait_for_child(task_id))
            case TakePending():
                found = await link.take_pending(request)
                return request.respond([(task_id, await self._keep(arguments)) for task_id, arguments in found])
            case StopForMessage(message_id, steps_aside):
                outcome, reason = task_pb2.ATTEMPT_OUTCOME_INTERRUPTED, f"interrupted by task {message_id}"
                self._stop_with(AttemptResult(outcome=outcome, error=reason, steps_aside=steps_aside))
                return request.respond(None)
            case _:
                assert_never(request)

    async def _wait(self, request: Wait) -> Wakeup:
        stay_s = in_memory_s(request, self.link.steps, len(self._services.idle_attempts))
        # Count from the start of the wait, so that background steps cannot keep the attempt in memory forever.
        if request.since_unix_ms and not request.children:
            stay_s -= max(0, self._clock.wall_ms() - request.since_unix_ms) / 1000
        if self.reservation:
            self._store_usage()
            if self.link.log_bytes < RESIDENT_LOG_BYTES_MAX:
                self._lines.renew()
        # For a child, `_wait_for_child` releases the quota allocation itself.
        if request.activity == "running" or request.children or self.reservation:
            return await self.waiter.wait(request, stay_s)
        return await self.quotas.wait_unallocated(self.waiter.wait(request, stay_s), lambda each: not each.must_suspend)

    async def _check_room(self) -> None:
        """End the attempt before another paid step if this handler's commits are refused for a full user state."""
        if self._may_be_full:
            try:
                await self.link.ask(AttemptRequest(checks_room=True))
            except Refused as error:
                self.stop(task_pb2.ATTEMPT_OUTCOME_REJECTED, str(error))
                raise TaskCancelled(str(error)) from None
            self._may_be_full = False

    async def _reserve_tokens(self, request: ReserveTokens) -> tuple[str, float, str]:
        try:
            return await self.quotas.reserve_tokens(request), 0, ""
        except QuotaExceeded as error:
            return "", error.retry_after_s, str(error)

    async def _wait_for_child(self, task_id: str) -> tuple[str, str]:
        self._awaited_children += 1
        self._update_slot()
        try:
            task = await self.quotas.wait_unallocated(self.link.outcome(task_id))
            return task_result(task), task.user
        finally:
            self._awaited_children -= 1
            self._update_slot()


def invocation_of(assignment: dispatch_pb2.TaskAssignment) -> Invocation:
    """Return what a handler process needs of an assignment."""
    return Invocation(
        assignment.task_id,
        assignment.attempt,
        assignment.name,
        assignment.user,
        assignment.arguments,
        f"{assignment.task_id}.{assignment.submitted_unix_ms}",
        dict(assignment.trace_context) if assignment.trace_context else {},
        assignment.steps + assignment.outputs > 0 and not assignment.resident_memory_mb,
        assignment.restarts,
        assignment.user_key.hex(),
        not assignment.isolate,
        model.CLASSES[assignment.priority].name,
        PATIENCE_S,
        assignment.pauses > 0,
        assignment.thread,
        assignment.thread_position,
    )


def _result_of(error: Exception) -> AttemptResult:
    """Return the result of an attempt that the executor ended."""
    if isinstance(error, InvalidRequest | Refused):
        code, _ = user_facing(error) or ("", "")
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=str(error), error_code=code)
    if isinstance(error, QuotaExceeded):
        return _throttled(error)
    return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_FAILED, error=f"{type(error).__name__}: {error}")


def _throttled(error: QuotaExceeded) -> AttemptResult:
    """Return the result of an attempt that must wait for a quota."""
    result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=f"Throttled: {error}")
    if isinstance(error, InstanceFull):
        result.throttle = dispatch_pb2.THROTTLE_SCOPE_INSTANCE
    else:
        result.throttle, result.retry_after_s = dispatch_pb2.THROTTLE_SCOPE_USER, error.retry_after_s
    return result
