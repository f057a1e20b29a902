"""One attempt of a task: open its journal, run the handler, commit its outcome, and report the result."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar, assert_never, cast

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptPause, AttemptRef, AttemptResult, AttemptTiming, TaskAssignment
from coordinator.api.v1.state_pb2 import Item, Mutation, ReadRequest, ScanRequest, WriteRequest
from coordinator.common.model.errors import (
    CoordinatorError,
    Expired,
    InvalidRequest,
    QuotaExceeded,
    QuotaTooSmall,
    Refused,
    TaskCancelled,
    VersionConflict,
    WouldMissDeadline,
)
from coordinator.features.tasks import model
from coordinator.features.tasks.history import FAILED_OUTCOMES
from coordinator.features.tasks.router import TaskRouter, task_result
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.quotas.attempt import AttemptQuotas
from worker_agent.quotas.instance import InstanceFull, InstanceQuotas
from worker_agent.sandbox.service import Sandboxes
from worker_agent.sdk.replay.inputs import InputRecorder
from worker_agent.sdk.runtime import (
    Append,
    CacheInvalidate,
    CacheVersion,
    Changes,
    CheckSubmission,
    Commit,
    DropSignals,
    FinishBlob,
    ForgetReads,
    FreezeSandbox,
    Invocation,
    JournalEntry,
    ListBlobs,
    ListSchedules,
    Now,
    OpenBlob,
    ReadBlobPart,
    ReadJournal,
    ReadKeys,
    ReadLog,
    ReadState,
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
    Submission,
    Submit,
    TakePending,
    UseNetwork,
    Wait,
    Wakeup,
    WriteBlobPart,
)
from worker_agent.sdk.workspace.serving import AttemptSandbox
from worker_agent.state.limits import HOW_TO_FREE
from worker_agent.tasks.executor import outbox
from worker_agent.tasks.executor.blobs import AttemptBlobs
from worker_agent.tasks.executor.cache_versions import CacheVersions
from worker_agent.tasks.executor.channel import ChannelClosed
from worker_agent.tasks.executor.commands import AnnounceMessage
from worker_agent.tasks.executor.cycles import Waits
from worker_agent.tasks.executor.full_users import FullUsers
from worker_agent.tasks.executor.pause import Pause, TimeLimit, resident_s
from worker_agent.tasks.executor.process import HandlerProcess
from worker_agent.tasks.executor.supervisor import Supervisor
from worker_agent.tasks.executor.terminal import Terminal
from worker_agent.tasks.executor.usage import AttemptUsage
from worker_agent.tasks.executor.user_state import add_logs, read_keys, read_log
from worker_agent.tasks.journal.layout import OUTPUTS, STEPS, Address
from worker_agent.tasks.journal.lines import LineLimiter
from worker_agent.tasks.journal.store import Journals, Send
from worker_agent.tasks.journal.taken import taken_rows
from worker_agent.tasks.journal.writer import AlreadyEnded, Fenced, JournalWriter
from worker_agent.tasks.timers.layout import DEFINITION
from worker_agent.telemetry.recorded import RecordedMetrics

Outcome: TypeAlias = task_pb2.AttemptOutcome.ValueType
Q = TypeVar("Q")
A = TypeVar("A")
Report = AttemptRef | AttemptPause | AttemptResult | AttemptTiming

RELEASE_DELAY_S = 1.0
"""Delay before a task is tried again after this instance could not start it."""
PROGRESS_REPORT_S = 5.0
"""Progress is reported at most this often, so a short task sends no report."""
FLUSH_TIMEOUT_S = 2.0
"""How long an unsuccessful attempt waits for its last entries to be written."""
DEADLINE_SLACK_MS = 1000
"""A shared deadline travels as a duration, so a child's can differ a little from its parent's."""
_LATE_CHILD_ERRORS = ("WouldMissDeadline:", "TaskExpired:", "ExceptionGroup:")

_log = logging.getLogger(__name__)


class Stream(Protocol):
    """The part of `DispatcherStream` that its attempts use."""

    pool: str
    waits: Waits
    idle_attempts: set[Attempt]
    attached: asyncio.Event

    def holds(self, attempt: Attempt) -> bool: ...
    def send(self, attempt: Attempt, report: Report) -> None: ...
    def send_status(self) -> None: ...


class Services(NamedTuple):
    """What all attempts of an instance share."""

    supervisor: Supervisor
    journals: Journals
    router: TaskRouter
    cache: CacheVersions
    settings: TaskSettings
    quotas: InstanceQuotas
    pause_pool: Callable[[Stream, float], None]
    """Passes a pool's throttle from one partition to the others."""
    full_users: FullUsers
    sandboxes: Sandboxes
    recorded: RecordedMetrics
    terminal: Terminal | None = None


class Attempt:
    """Runs an assignment, and serves the requests of its handler."""

    def __init__(self, assignment: TaskAssignment, stream: Stream, services: Services) -> None:
        self.grant = assignment.grant
        """The current signed grant, which the stream renews. Send it with every request made for the task."""
        assignment.ClearField("grant")  # The journal stores the assignment.
        self._user_key = assignment.user_key.hex()
        assignment.ClearField("user_key")
        self._has_moved, assignment.has_moved = assignment.has_moved, False
        self._assignment = assignment
        self._stream = stream
        self._services = services
        self._journals = Journals(self._send, services.journals.clock)
        self._journal = JournalWriter(
            self._journals,
            assignment,
            services.settings.history_bytes_max,
            has_lease=lambda: stream.holds(self),
            on_output=lambda: stream.send(self, AttemptRef(task_id=assignment.task_id, attempt=assignment.attempt)),
            on_failure=lambda error: self._stop_with(_result_of(error)),
        )
        self._lines = LineLimiter(self._journal.add_line)
        self._blobs = AttemptBlobs(lambda user: self._router.blobs(user), assignment.task_id, assignment.user)
        self._stopped: AttemptResult | None = None
        self._process: HandlerProcess | None = None
        self._sandbox: AttemptSandbox | None = None
        self._interruption: task_pb2.Interruption | None = None
        self._is_interruptible = self._has_late_child = False
        self._result: AttemptResult | None = None
        self._reads: dict[str, Item] = {}
        self._older_reads: dict[str, Item] = {}
        """Reads since the last commit point that are no longer answered from `_reads`."""
        self._inputs = InputRecorder()
        self._limit = TimeLimit(assignment, self._journals.clock, self._time_out)
        self.pause = Pause(assignment, self._journals.clock, self._on_pause)
        self._calls: set[asyncio.Task[Any]] = set()
        self._timing = AttemptTiming(task_id=assignment.task_id, attempt=assignment.attempt)
        self._progress_due_s = self._journals.clock.monotonic() + PROGRESS_REPORT_S
        self.key = (assignment.task_id, assignment.attempt)
        self.user = assignment.user
        self.quotas = AttemptQuotas(services.quotas, assignment, lambda: self.grant, self._journal.add_call)
        self.awaited_children = 0
        self.task = asyncio.create_task(self._run())

    @property
    def is_waiting(self) -> bool:
        """Whether it has given up its slot."""
        return bool(self.awaited_children) or self.pause.is_idle

    def stop(self, outcome: Outcome, reason: str) -> None:
        """Stop the handler and report this outcome. A commit in progress continues and decides the outcome itself."""
        self._stop_with(AttemptResult(outcome=outcome, error=reason))

    def leave(self) -> None:
        """Suspend at the next opportunity instead of waiting in memory."""
        self.pause.leave()

    def interrupt(self, cause: task_pb2.Interruption) -> None:
        """Tell the handler, once it runs, about a newer message. It answers with `StopForMessage`, or continues."""
        self._interruption = cause
        if self._process is not None:
            self._process.call(AnnounceMessage(*self.key, cause.message_id, cause.may_take)).cancel()

    def _send(self, request: ReadRequest | ScanRequest | WriteRequest) -> Awaitable[Any]:
        request.grant = self.grant
        if isinstance(request, WriteRequest):
            request.task_name, request.generation = self._assignment.name, self._assignment.generation
        return self._services.full_users.observe(
            request.user, self._assignment.name, self._services.journals.send(request)
        )

    def _stop_with(self, result: AttemptResult) -> None:
        if self._stopped is None:
            self._stopped = result
            if self._is_interruptible:
                self.task.cancel()
            self._cancel_calls()
            if self._sandbox:  # A thread of the handler may be waiting for a program.
                self._sandbox.end()

    def unconfirmed(self) -> Iterator[Report]:
        """Yield what must be sent again on a new stream."""
        yield self._timing
        if self._result is not None:
            yield self._result
        elif pause := self.pause.report():
            yield pause

    def note_start(self, started_s: float, *, is_running: bool) -> None:
        """Take the host's monotonic time at which the handler was called."""
        if 0 <= (ago_s := time.monotonic() - started_s) < 1e9:
            self._timing.started_unix_ms = self._journals.clock.wall_ms() - round(1000 * ago_s)
            if is_running:  # Otherwise it goes with the result.
                self._stream.send(self, self._timing)

    @cached_property
    def _usage(self) -> AttemptUsage:
        services, clock = self._services, self._journals.clock

        def log(text: str) -> None:
            if self._result is None:
                self.write_log(clock.wall_ms(), text)

        def on_delay(delay_s: float) -> None:  # It is neither running time nor a hang.
            self._limit.extend(delay_s)
            self._note_progress()

        return AttemptUsage(
            self.user, services.quotas.rates, services.recorded, clock, lambda: self.grant, log, on_delay
        )

    def write_log(self, unix_ms: int, text: str) -> None:
        """Add a line to the task's log."""
        self._lines.write(unix_ms, text)
        if terminal := self._services.terminal:
            terminal.show(self._assignment, text)
        self._note_progress()

    def _note_progress(self) -> None:
        """Tell the dispatcher that the handler does not hang."""
        clock = self._journals.clock
        if (now_s := clock.monotonic()) >= self._progress_due_s and self._result is None:
            self._progress_due_s, self._timing.progressed_unix_ms = now_s + PROGRESS_REPORT_S, clock.wall_ms()
            self._stream.send(self, self._timing)

    async def _run(self) -> None:
        try:
            result = await self._result_of_run()
            self._is_interruptible = False
            self._cancel_calls()
            if result.outcome != task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
                self._lines.close()
                if result.outcome in FAILED_OUTCOMES and (inputs := self._inputs.encode()):
                    self._journal.add_call(task_pb2.JournalEntry(kind="inputs", value=inputs))
                with suppress(CoordinatorError, TimeoutError):  # Losing these entries only repeats their work.
                    await asyncio.wait_for(self._journal.flush(), FLUSH_TIMEOUT_S)
        finally:
            self._journal.close()
        if result.throttle == dispatch_pb2.THROTTLE_SCOPE_POOL:
            self._services.pause_pool(self._stream, result.retry_after_s)
        result.task_id, result.attempt = self.key
        result.outputs, result.submitted_unix_ms = self._journal.head.outputs, self._journal.head.submitted_unix_ms
        result.is_journaled = self._journal.head.state == task_pb2.TASK_STATE_SUCCEEDED
        result.consumed_signals.extend(self._journal.head.consumed_signals)
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED and self.pause.condition:
            result.wait.CopyFrom(self.pause.condition)
            result.wait.steps = self._journal.head.steps
        result.tokens, result.generation = self.quotas.tokens_charged, self._assignment.generation
        result.output_tokens = self.quotas.output_tokens
        result.cost_usd, result.unpriced_calls = self.quotas.cost_usd, self.quotas.unpriced_calls
        self._result = result
        if (terminal := self._services.terminal) and result.error:
            outcome = task_pb2.AttemptOutcome.Name(result.outcome).removeprefix("ATTEMPT_OUTCOME_").lower()
            terminal.show(
                self._assignment, f"task {result.task_id}, attempt {result.attempt} {outcome}: {result.error}"
            )
        self._stream.send(self, self._timing)
        self._stream.send(self, result)

    async def _result_of_run(self) -> AttemptResult:
        try:
            return self._stopped or await self._execute()
        except asyncio.CancelledError:
            if self._stopped is None:
                raise
            return self._stopped
        except Exception as error:
            if not isinstance(error, CoordinatorError):
                _log.exception("task %s: internal error", self._assignment.task_id)
            return _result_of(error)
        finally:
            self.quotas.close()

    async def _execute(self) -> AttemptResult:
        assignment, supervisor = self._assignment, self._services.supervisor
        self._is_interruptible = True
        try:
            if self._has_moved and (reason := await self._router.ask_for_turn(assignment.task_id)):
                delay_s = RELEASE_DELAY_S * random.uniform(0.5, 1.5)  # Two pools can give way to each other.
                return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason, retry_after_s=delay_s)
            await self.quotas.allocate()
            if assignment.is_resumed:
                await self._journal.resume()
            elif assignment.attempt > 1 or assignment.is_keyed:
                await self._journal.open()
            pool = self._stream.pool
            process = await (supervisor.pick_isolated(self.user) if assignment.isolate else supervisor.pick(pool))
        except (QuotaTooSmall, QuotaExceeded, AlreadyEnded):
            raise
        except CoordinatorError as error:
            outcome = task_pb2.ATTEMPT_OUTCOME_RELEASED
            return AttemptResult(outcome=outcome, error=str(error), retry_after_s=RELEASE_DELAY_S)
        self._limit.start()
        self._process, self._timing.app_version = process, process.app_version
        if self._interruption:  # After the handler has been started.
            asyncio.get_running_loop().call_soon(self.interrupt, self._interruption)
        try:
            handled, changes = await process.run(self, self._invocation())
        except ChannelClosed:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CRASHED, error=process.exit_reason)
        finally:
            self._limit.close()
            if self._sandbox:
                self._sandbox.end()
        self._is_interruptible = False
        result = AttemptResult(**{name: value for name, value in vars(handled).items() if name != "started_s"})
        result.is_child_late = self._has_late_child and result.error.startswith(_LATE_CHILD_ERRORS)
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            self._cancel_calls()
            self._lines.close()
            self._reads |= self._older_reads
            mutations = await self._mutations(changes)
            await self._journal.commit(result.result, mutations, list(self.pause.consumed))
            if changes.children:
                await outbox.forward_early(changes, assignment, self._idempotency_key, self._router)
        return result

    async def _mutations(self, changes: Changes) -> list[Mutation]:
        """Return the rows that commit a handler's changes. A key that it read must still have that version."""
        mutations = []
        for key, value in changes.writes.items():
            version = self._reads[key].version if key in self._reads else None
            mutations.append(
                Mutation(key=key, delete=True, expected_version=version)
                if value is None
                else Mutation(key=key, put=value.encode(), expected_version=version)
            )
        mutations = add_logs(mutations, changes)
        if changes.taken:
            mutations += taken_rows(self._journals, Address.of(self.key[0], self._assignment.user), changes.taken)
        if changes.schedules or changes.children:
            now_ms = self._journals.clock.wall_ms()
            mutations += outbox.outbox_mutations(changes, self._assignment, self._idempotency_key, now_ms)
        return mutations

    @property
    def _idempotency_key(self) -> str:
        return f"{self._assignment.task_id}.{self._journal.head.submitted_unix_ms}"

    def _invocation(self) -> Invocation:
        assignment = self._assignment
        trace_context = dict(assignment.trace_context) if assignment.trace_context else {}
        return Invocation(
            *self.key,
            assignment.name,
            assignment.user,
            assignment.arguments,
            self._idempotency_key,
            trace_context,
            self._journal.may_have_entries,
            assignment.restarts,
            self._user_key,
            not assignment.isolate,
            model.CLASSES[assignment.priority].name,
        )

    def _on_pause(self) -> None:
        is_idle, idle_attempts = self.pause.is_idle, self._stream.idle_attempts
        if is_idle != (self in idle_attempts):
            (idle_attempts.add if is_idle else idle_attempts.remove)(self)
            self._limit.update(is_idle)
            timing, now_ms = self._timing, self._journals.clock.wall_ms()
            timing.idle_ms += now_ms - (timing.idle_since_unix_ms or now_ms)
            timing.idle_since_unix_ms = now_ms if is_idle else 0
            timing.progressed_unix_ms = now_ms
            if self._result is None:
                self._stream.send(self, timing)
            self._stream.send_status()
        # A crash also ends the wait, but the dispatcher must still know that it hit an idle handler.
        has_ended = self._result or self._stopped or (self._process and self._process.is_disconnected)
        if not has_ended and (report := self.pause.report()):
            self._stream.send(self, report)

    def _time_out(self) -> None:
        self.stop(task_pb2.ATTEMPT_OUTCOME_TIMED_OUT, f"timed out after {self._assignment.timeout_s:g} s")

    def _cancel_calls(self) -> None:
        for call in self._calls:
            call.cancel()

    # Requests from the handler. See sdk/runtime.py for their meaning.

    async def serve(self, request: RuntimeRequest) -> Response:
        """Serve a request in the current task, which is cancelled if the attempt ends first."""
        if isinstance(request, StopSandbox):  # The handler must know that its programs are gone, however it ends.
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
            if self._journal.is_fence_due and self._needs_fence(request):
                await self._journal.fence()
            self._inputs.observe(request, response := await self._dispatch(request))
            return response
        finally:
            self._calls.remove(call)

    def _needs_fence(self, request: RuntimeRequest) -> bool:
        """Return False for what a replay asks up to its first write, which raises the fence itself."""
        if isinstance(request, Wait):
            return not self.pause.is_over(request)
        return not isinstance(request, ReadJournal | Now | DropSignals | ForgetReads | Append | Commit)

    async def _dispatch(self, request: RuntimeRequest) -> Response:
        cache = self._services.cache
        match request:
            case ReadState(key):
                return request.respond(await self._blobs.keep(await self._read_state(key)))
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart() | ListBlobs():
                response = await self._blobs.serve(request)
                if isinstance(part := request.data if isinstance(request, WriteBlobPart) else response, str):
                    await self._usage.pay("disk_mb", len(part) * 3 / 4 / 1e6)  # It is in base64.
                return response
            case StartSandbox() | FreezeSandbox() | StopSandbox():
                assert self._process
                sandboxes, parent = self._services.sandboxes, self._process.temporary
                self._sandbox = self._sandbox or AttemptSandbox(sandboxes, self._usage, parent)
                return await self._sandbox.serve(request)
            case UseNetwork(size_bytes):
                await self._usage.pay("network_mb", size_bytes / 1e6)
                return request.respond(None)
            case ReadLog():
                return request.respond(await self._ask(read_log, request))
            case ReadKeys(prefix):
                return request.respond(await self._ask(read_keys, prefix))
            case CacheVersion(key):
                return request.respond((await cache.read(key, self._assignment, self.grant), cache.tuning))
            case CacheInvalidate(key):
                return request.respond((await cache.invalidate(key, self._assignment, self.grant), cache.tuning))
            case ReadJournal(cursor):
                return request.respond(await self._read_journal(cursor))
            case Append(entries):
                await self._journal.append([task_pb2.JournalEntry(**vars(entry)) for entry in entries])
                return request.respond(self._journals.clock.wall_ms() if self._may_start_step() else None)
            case StartStep(frees_space):
                if not frees_space:
                    await self._check_room()
                # A dispatcher that cannot connect to this worker may have given the task to another one.
                await self._stream.attached.wait()
                self._check_lease()
                return request.respond(self._journals.clock.wall_ms())
            case Now():
                return request.respond(self._journals.clock.wall_ms() + 1)  # Rounded up, so that no wait is short.
            case Commit(changes, entries):
                await self._commit_point(changes, entries)
                return request.respond(None)
            case ForgetReads():
                self._reads, self._older_reads = {}, self._reads | self._older_reads
                return request.respond(None)
            case Wait():
                return request.respond(await self._wait(request))
            case DropSignals(ids):
                self.pause.drop_signals(ids)
                return request.respond(None)
            case SendSignal(task_id, signal):
                await self._router.signal(task_id, task_pb2.TaskSignal(**vars(signal)))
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
            case Submit(submission):
                return request.respond(await self._submit(submission))
            case CheckSubmission(submission):
                return request.respond(await self._submit(submission, is_check=True))
            case ListSchedules():
                if DEFINITION not in self._reads:
                    rates = await outbox.schedule_rates(self._journals, self._assignment.user)
                    self._reads.setdefault(DEFINITION, rates)
                return request.respond(self._reads[DEFINITION].value.decode())
            case Result(task_id):
                return request.respond(await self._wait_for_child(task_id))
            case TakePending():
                asked = task_pb2.TakePendingRequest(attempt=self._assignment.attempt, **vars(request))
                found = await self._router.take_pending(self._assignment.task_id, asked)
                return request.respond([(each.id, await self._blobs.keep(each.arguments)) for each in found])
            case StopForMessage(message_id, steps_aside):
                outcome, reason = task_pb2.ATTEMPT_OUTCOME_INTERRUPTED, f"interrupted by task {message_id}"
                self._stop_with(AttemptResult(outcome=outcome, error=reason, steps_aside=steps_aside))
                return request.respond(None)
            case _:
                assert_never(request)

    async def _commit_point(self, changes: Changes, entries: list[JournalEntry]) -> None:
        self._reads |= self._older_reads
        mutations = await self._mutations(changes)
        await self._journal.commit_point([task_pb2.JournalEntry(**vars(entry)) for entry in entries], mutations)
        if changes.children:
            await outbox.forward_early(changes, self._assignment, self._idempotency_key, self._router)
        self._reads, self._older_reads = {}, {}
        self._lines.renew()
        self._limit.update(is_idle=False, renews=True)
        self.pause.note_commit()

    async def _wait(self, request: Wait) -> Wakeup:
        stay_s = resident_s(request, self._journal.head.steps, len(self._stream.idle_attempts))
        if request.activity == "running" or request.children:  # A wait for a child has its own release.
            return await self.pause.wait(request, stay_s)
        return await self.quotas.wait_unallocated(self.pause.wait(request, stay_s), lambda each: not each.must_suspend)

    async def _read_state(self, key: str) -> str | None:
        if key not in self._reads:
            item = await self._journals.read_key(self._assignment.user, key)
            # After the read: if it saw this task's own commit, the journal shows that, and the attempt ends here.
            await self._journal.open()
            self._reads.setdefault(key, item)  # Concurrent reads must all return the version that the commit checks.
        item = self._reads[key]
        return item.value.decode(errors="surrogateescape") if item.version else None

    async def _ask(self, read: Callable[[Send, str, Q, dict[str, Item]], Awaitable[A]], question: Q) -> A:
        answer = await read(self._send, self._assignment.user, question, self._reads)
        await self._journal.open()  # As in `_read_state`.
        return answer

    def _may_start_step(self) -> bool:
        """Return whether `StartStep` would pass all its checks without waiting."""
        return (
            self._stopped is None
            and not self._journal.is_fence_due
            and not self._services.full_users.is_suspected(self.user, self._assignment.name)
            and self._stream.attached.is_set()
            and self._stream.holds(self)
        )

    async def _check_room(self) -> None:
        """End a task that was just refused for this full user, before it pays for another step."""
        user, name, full_users = self._assignment.user, self._assignment.name, self._services.full_users
        if full_users.is_suspected(user, name):
            await self._journals.head(Address.of(self._assignment.task_id, user))  # Any read confirms or clears it.
            if full_users.is_suspected(user, name):
                reason = (
                    f"the state of user {user!r} is full, so task {name!r} stopped before its next step or model call; "
                    f"{HOW_TO_FREE}, or raise the limit that `clusterctl state describe` shows"
                )
                self.stop(task_pb2.ATTEMPT_OUTCOME_REJECTED, reason)
                raise TaskCancelled(reason)

    async def _read_journal(self, cursor: str) -> tuple[list[JournalEntry], str]:
        await self._journal.open()
        log, _, after = (cursor or f"{STEPS}/0").partition("/")
        found = await self._journal.read(log, int(after))
        if not found and log == STEPS:
            found = await self._journal.read(log := OUTPUTS, 0)
        entries = [
            JournalEntry(
                cast(Any, each.kind), each.key, each.name, each.value, each.started_unix_ms, each.finished_unix_ms
            )
            for each in found
            if each.kind != "call"
        ]
        is_last = not found or self._journal.is_last(log, found[-1].index)
        return entries, "" if is_last else f"{log}/{found[-1].index}"

    def _check_lease(self) -> None:
        """Refuse new work once the lease has ended. After a freeze, this can come before the lease's own timer."""
        if not self._stream.holds(self):
            self.stop(task_pb2.ATTEMPT_OUTCOME_LOST, reason := "the lease expired")
            raise TaskCancelled(reason)

    async def _reserve_tokens(self, request: ReserveTokens) -> tuple[str, float, str]:
        try:
            return await self.quotas.reserve_tokens(request), 0, ""
        except QuotaExceeded as error:
            return "", error.retry_after_s, str(error)

    @property
    def _router(self) -> TaskRouter:
        """A router with only this attempt's authority."""
        return self._services.router.on_behalf_of(lambda: task_pb2.TaskCredential(grant=self.grant))

    async def _submit(self, submission: Submission, is_check: bool = False) -> str:
        await self._journal.open()
        self._check_lease()
        child = outbox.child_submission(submission, self._assignment, self._idempotency_key)
        child.is_check = is_check
        if submission.shares_deadline and (deadline_ms := self._assignment.deadline_unix_ms):
            left_s = max((deadline_ms - self._journals.clock.wall_ms()) / 1000, child.delay_s + 0.001)
            child.deadline_s = min(child.deadline_s or left_s, left_s)
        expires_ms = self._journals.clock.wall_ms() + 1000 * child.deadline_s
        try:
            return (await self._router.submit(child)).id
        except WouldMissDeadline:
            self._note_late_child(expires_ms)
            raise

    def _note_late_child(self, expires_ms: float) -> None:
        self._has_late_child |= 0 < self._assignment.deadline_unix_ms <= expires_ms + DEADLINE_SLACK_MS

    async def _wait_for_child(self, task_id: str) -> tuple[str, str]:
        self.awaited_children += 1
        self._stream.send_status()
        try:
            task = await self.quotas.wait_unallocated(self._child_outcome(task_id))
            if task.state == task_pb2.TASK_STATE_EXPIRED:
                self._note_late_child(task.expires_unix_ms)
            return task_result(task), task.user
        finally:
            self.awaited_children -= 1
            self._stream.send_status()

    async def _child_outcome(self, task_id: str) -> task_pb2.Task:
        """Wait for a task. A child that failed before its parent was replayed is replayed too."""
        router, assignment = self._router, self._assignment
        task = await self._stream.waits.wait(router, *self.key, task_id)
        is_replayable = task.state in model.REPLAYABLE_STATES and task.caller_id == assignment.task_id
        if (
            is_replayable
            and task.run_unix_ms < assignment.run_unix_ms
            and task.finished_unix_ms <= assignment.run_unix_ms
        ):
            await router.resolve_dead_letters(task_pb2.ResolveDeadLettersRequest(ids=[task_id]))
            return await self._stream.waits.wait(router, *self.key, task_id)
        return task


def _result_of(error: Exception) -> AttemptResult:
    """Return the result of an attempt that the executor or the journal ended."""
    match error:
        case AlreadyEnded(head=head) if head.state == task_pb2.TASK_STATE_SUCCEEDED and not head.taker_id:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result=head.result)
        case AlreadyEnded() | InvalidRequest() | Refused():  # Sealing finds the outcome, and a message's taker.
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=str(error))
        case Expired():
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=str(error))
        case Fenced():
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=str(error))
        case VersionConflict():
            reason = f"another writer changed state key {error.key!r}"
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason)
        case QuotaExceeded():
            return _throttled(error)
        case _:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_FAILED, error=f"{type(error).__name__}: {error}")


def _throttled(error: QuotaExceeded) -> AttemptResult:
    """Return the result of an attempt that must wait for a quota."""
    result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=f"Throttled: {error}")
    if isinstance(error, InstanceFull):
        result.throttle = dispatch_pb2.THROTTLE_SCOPE_INSTANCE
    else:
        result.throttle, result.retry_after_s = dispatch_pb2.THROTTLE_SCOPE_USER, error.retry_after_s
    return result
