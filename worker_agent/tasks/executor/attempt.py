"""One attempt of a task: open its journal, run the handler, commit its outcome, and report the result."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeAlias, assert_never, cast

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptRef, AttemptResult, TaskAssignment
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
)
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter, task_result
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.quotas.attempt import AttemptQuotas
from worker_agent.quotas.instance import InstanceFull, InstanceQuotas
from worker_agent.sdk.runtime import (
    Append,
    CacheInvalidate,
    CacheVersion,
    Changes,
    FinishBlob,
    Invocation,
    JournalEntry,
    ListBlobs,
    OpenBlob,
    ReadBlobPart,
    ReadJournal,
    ReadState,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SettleTokens,
    StartStep,
    Submit,
    WriteBlobPart,
)
from worker_agent.tasks.executor.blobs import AttemptBlobs
from worker_agent.tasks.executor.cache_versions import CacheVersions
from worker_agent.tasks.executor.channel import ChannelClosed
from worker_agent.tasks.executor.cycles import Waits
from worker_agent.tasks.executor.supervisor import Supervisor
from worker_agent.tasks.journal.layout import OUTPUTS, STEPS
from worker_agent.tasks.journal.lines import LineLimiter
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.journal.writer import AlreadyEnded, Fenced, JournalWriter

Outcome: TypeAlias = task_pb2.AttemptOutcome.ValueType
Report = AttemptRef | AttemptResult

RELEASE_DELAY_S = 1.0
"""Delay before a task is tried again after this instance could not start it."""
FLUSH_TIMEOUT_S = 2.0
"""How long an unsuccessful attempt waits for its last entries to be written."""

_log = logging.getLogger(__name__)


class Stream(Protocol):
    """The part of `DispatcherStream` that its attempts use."""

    pool: str
    waits: Waits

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


class Attempt:
    """Runs an assignment, and serves the requests of its handler."""

    def __init__(self, assignment: TaskAssignment, stream: Stream, services: Services) -> None:
        self.grant = assignment.grant
        """The current signed grant, which the stream renews. Send it with every request made for the task."""
        assignment.ClearField("grant")  # The journal stores the assignment.
        self._assignment = assignment
        self._stream = stream
        self._services = services
        self._journals = Journals(self._send, services.journals.clock)
        self._journal = JournalWriter(
            self._journals,
            assignment,
            services.settings.history_bytes_max,
            may_be_rewound=services.settings.queues.backend(model.CLASSES[assignment.priority].queue) == "redis",
            has_lease=lambda: stream.holds(self),
            on_output=lambda: stream.send(self, AttemptRef(task_id=assignment.task_id, attempt=assignment.attempt)),
            on_failure=lambda error: self._stop_with(_result_of(error)),
        )
        self._lines = LineLimiter(self._journal.add_line)
        self._blobs = AttemptBlobs(lambda user: self._router.blobs(user), assignment.task_id, assignment.user)
        self._stopped: AttemptResult | None = None
        self._is_interruptible = False
        self._result: AttemptResult | None = None
        self._reads: dict[str, Item] = {}
        self._calls: set[asyncio.Task[Any]] = set()
        self.key = (assignment.task_id, assignment.attempt)
        self.quotas = AttemptQuotas(services.quotas, assignment, lambda: self.grant)
        self.awaited_children = 0
        self.task = asyncio.create_task(self._run())

    def stop(self, outcome: Outcome, reason: str) -> None:
        """Stop the handler and report this outcome. A commit in progress continues and decides the outcome itself."""
        self._stop_with(AttemptResult(outcome=outcome, error=reason))

    def _send(self, request: ReadRequest | ScanRequest | WriteRequest) -> Awaitable[Any]:
        request.grant = self.grant
        return self._services.journals.send(request)

    def _stop_with(self, result: AttemptResult) -> None:
        if self._stopped is None:
            self._stopped = result
            if self._is_interruptible:
                self.task.cancel()
            self._cancel_calls()

    def unconfirmed(self) -> Iterator[Report]:
        """Yield what must be sent again on a new stream."""
        if self._result is not None:
            yield self._result

    def write_log(self, unix_ms: int, text: str) -> None:
        """Add a line to the task's log."""
        self._lines.write(unix_ms, text)

    async def _run(self) -> None:
        try:
            result = await self._result_of_run()
            self._is_interruptible = False
            self._cancel_calls()
            if result.outcome != task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
                self._lines.close()
                with suppress(CoordinatorError, TimeoutError):  # Losing these entries only repeats their work.
                    await asyncio.wait_for(self._journal.flush(), FLUSH_TIMEOUT_S)
        finally:
            self._journal.close()
        if result.throttle == dispatch_pb2.THROTTLE_SCOPE_POOL:
            self._services.pause_pool(self._stream, result.retry_after_s)
        result.task_id, result.attempt = self.key
        result.outputs, result.submitted_unix_ms = self._journal.head.outputs, self._journal.head.submitted_unix_ms
        result.tokens = self.quotas.tokens_charged
        self._result = result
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
            await self.quotas.allocate()
            if assignment.attempt > 1 or assignment.is_keyed:
                await self._journal.open()
            process = await (supervisor.pick_isolated() if assignment.isolate else supervisor.pick(self._stream.pool))
        except (QuotaTooSmall, QuotaExceeded, AlreadyEnded):
            raise
        except CoordinatorError as error:
            outcome = task_pb2.ATTEMPT_OUTCOME_RELEASED
            return AttemptResult(outcome=outcome, error=str(error), retry_after_s=RELEASE_DELAY_S)
        timer = asyncio.get_running_loop().call_later(assignment.timeout_s, self._time_out)
        try:
            handled, changes = await process.run(self, self._invocation())
        except ChannelClosed:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CRASHED, error=process.exit_reason)
        finally:
            timer.cancel()
        self._is_interruptible = False
        result = AttemptResult(**vars(handled))
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            self._cancel_calls()
            self._lines.close()
            await self._journal.commit(result.result, await self._mutations(changes))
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
        return mutations

    @property
    def _idempotency_key(self) -> str:
        return f"{self._assignment.task_id}.{self._journal.head.submitted_unix_ms}"

    def _invocation(self) -> Invocation:
        assignment = self._assignment
        trace_context = dict(assignment.trace_context) if assignment.trace_context else {}
        return Invocation(
            *self.key, assignment.name, assignment.user, assignment.arguments, self._idempotency_key, trace_context
        )

    def _time_out(self) -> None:
        self.stop(task_pb2.ATTEMPT_OUTCOME_TIMED_OUT, f"timed out after {self._assignment.timeout_s:g} s")

    def _cancel_calls(self) -> None:
        for call in self._calls:
            call.cancel()

    # Requests from the handler. See sdk/runtime.py for their meaning.

    async def serve(self, request: RuntimeRequest) -> Response:
        """Serve a request in the current task, which is cancelled if the attempt ends first."""
        if self._stopped is not None:
            raise TaskCancelled(self._stopped.error)
        call = asyncio.current_task()
        assert call is not None
        self._calls.add(call)
        try:
            return await self._dispatch(request)
        finally:
            self._calls.remove(call)

    async def _dispatch(self, request: RuntimeRequest) -> Response:
        cache = self._services.cache
        match request:
            case ReadState(key):
                return request.respond(await self._blobs.keep(await self._read_state(key)))
            case OpenBlob() | WriteBlobPart() | FinishBlob() | ReadBlobPart() | ListBlobs():
                return await self._blobs.serve(request)
            case CacheVersion(key):
                return request.respond((await cache.read(key, self.grant), cache.tuning))
            case CacheInvalidate(key):
                return request.respond((await cache.invalidate(key, self.grant), cache.tuning))
            case ReadJournal(cursor):
                return request.respond(await self._read_journal(cursor))
            case Append(entries):
                await self._journal.append([task_pb2.JournalEntry(**vars(entry)) for entry in entries])
                return request.respond(None)
            case StartStep():
                self._check_lease()
                return request.respond(None)
            case ReserveTokens(tokens):
                return request.respond(await self._reserve_tokens(tokens))
            case SettleTokens(reservation_id, tokens):
                self.quotas.settle_tokens(reservation_id, tokens)
                return request.respond(None)
            case Submit(submission):
                return request.respond(await self._submit(task_pb2.TaskSubmission(**vars(submission))))
            case Result(task_id):
                return request.respond(await self._wait_for_child(task_id))
            case _:
                assert_never(request)

    async def _read_state(self, key: str) -> str | None:
        if key not in self._reads:
            item = await self._journals.read_key(self._assignment.user, key)
            # After the read: if it saw this task's own commit, the journal shows that, and the attempt ends here.
            await self._journal.open()
            self._reads.setdefault(key, item)  # Concurrent reads must all return the version that the commit checks.
        item = self._reads[key]
        return item.value.decode(errors="surrogateescape") if item.version else None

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
        ]
        return entries, f"{log}/{found[-1].index}" if found else ""

    def _check_lease(self) -> None:
        """Refuse new work once the lease has ended. After a freeze, this can come before the lease's own timer."""
        if not self._stream.holds(self):
            self.stop(task_pb2.ATTEMPT_OUTCOME_LOST, reason := "the lease expired")
            raise TaskCancelled(reason)

    async def _reserve_tokens(self, tokens: float) -> tuple[str, float, str]:
        try:
            return await self.quotas.reserve_tokens(tokens), 0, ""
        except QuotaExceeded as error:
            return "", error.retry_after_s, str(error)

    @property
    def _router(self) -> TaskRouter:
        """A router with only this attempt's authority."""
        return self._services.router.on_behalf_of(lambda: task_pb2.TaskCredential(grant=self.grant))

    async def _submit(self, submission: task_pb2.TaskSubmission) -> str:
        await self._journal.open()
        self._check_lease()
        submission.idempotency_key = f"{self._idempotency_key}/{submission.idempotency_key}"
        submission.caller_id = submission.parent_id = self._assignment.task_id
        return (await self._router.submit(submission)).id

    async def _wait_for_child(self, task_id: str) -> tuple[str, str]:
        self.awaited_children += 1
        self._stream.send_status()
        try:
            task = await self.quotas.wait_unallocated(self._child_outcome(task_id))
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
        case AlreadyEnded(head=head) if head.state == task_pb2.TASK_STATE_SUCCEEDED:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result=head.result)
        case AlreadyEnded() | InvalidRequest() | Refused():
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
