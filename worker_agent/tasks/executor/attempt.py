"""One attempt of a task: look for an earlier completion, run the handler, commit its state, and report the result."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol, TypeAlias, assert_never

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult, EmittedOutput, StepCheckpoint, TaskAssignment
from coordinator.api.v1.state_pb2 import Item
from coordinator.common.model.errors import (
    CoordinatorError,
    Expired,
    InvalidRequest,
    QuotaExceeded,
    QuotaTooSmall,
    TaskCancelled,
    VersionConflict,
)
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter, task_result
from worker_agent.quotas.attempt import AttemptQuotas
from worker_agent.quotas.instance import InstanceFull, InstanceQuotas
from worker_agent.sdk.runtime import (
    CacheInvalidate,
    CacheVersion,
    Emit,
    Invocation,
    ReadState,
    ReserveTokens,
    Response,
    Result,
    RuntimeRequest,
    SaveStep,
    SettleTokens,
    Submit,
)
from worker_agent.tasks.executor.cache_versions import CacheVersions
from worker_agent.tasks.executor.channel import ChannelClosed
from worker_agent.tasks.executor.cycles import Waits
from worker_agent.tasks.executor.state import TaskState
from worker_agent.tasks.executor.supervisor import Supervisor

Outcome: TypeAlias = task_pb2.AttemptOutcome.ValueType
Report = StepCheckpoint | EmittedOutput | AttemptResult

RELEASE_DELAY_S = 1.0
"""Delay before a task is tried again after this instance could not start it."""

_log = logging.getLogger(__name__)


class Stream(Protocol):
    """The part of `DispatcherStream` that its attempts use."""

    pool: str
    flushed: asyncio.Event
    waits: Waits

    def holds(self, attempt: Attempt) -> bool: ...
    def send(self, report: Report) -> None: ...
    def send_status(self) -> None: ...


class Services(NamedTuple):
    """What all attempts of an instance share."""

    supervisor: Supervisor
    state: TaskState
    router: TaskRouter
    cache: CacheVersions
    output_bytes_max: int
    quotas: InstanceQuotas
    pause_pool: Callable[[Stream, float], None]
    """Passes a pool's throttle from one partition to the others."""


class Attempt:
    """Runs an assignment, and serves the requests of its handler."""

    def __init__(self, assignment: TaskAssignment, stream: Stream, services: Services) -> None:
        self._assignment = assignment
        self._stream = stream
        self._services = services
        self._marker = model.marker_key(assignment.task_id, assignment.submitted_unix_ms)
        self._has_marker = False
        self._stopped: AttemptResult | None = None
        self._is_interruptible = False
        self._result: AttemptResult | None = None
        self._reads: dict[str, Item] = {}
        self._unacked_steps: dict[str, tuple[StepCheckpoint, asyncio.Event]] = {}
        self._output: deque[EmittedOutput] = deque()
        self._output_bytes = 0
        self._calls: set[asyncio.Task[Any]] = set()
        self.key = (assignment.task_id, assignment.attempt)
        self.quotas = AttemptQuotas(services.quotas, assignment)
        self.awaited_children = 0
        self.log = ""
        self.task = asyncio.create_task(self._run())

    def stop(self, outcome: Outcome, reason: str) -> None:
        """Stop the handler and report this outcome. A commit in progress continues and decides the outcome itself."""
        if self._stopped is None:
            self._stopped = AttemptResult(outcome=outcome, error=reason)
            if self._is_interruptible:
                self.task.cancel()
            self._cancel_calls()

    def unconfirmed(self) -> Iterator[Report]:
        """Yield what must be sent again on a new stream."""
        yield from (step for step, _ in self._unacked_steps.values())
        yield from self._output
        if self._result is not None:
            yield self._result

    def write_log(self, unix_ms: int, text: str) -> None:
        """See `RunningAttempt.write_log`."""
        self.log = f"{self.log}{text}\n"[-model.LOG_CHARS_MAX :]

    def on_step_ack(self, name: str) -> None:
        """Let the handler continue after a step."""
        if step := self._unacked_steps.pop(name, None):
            step[1].set()

    def on_result_ack(self) -> None:
        """Schedule the deletion of the completion marker, if there is one."""
        if self._has_marker:
            self._services.state.release_marker(self._assignment.user, self._marker)

    async def _run(self) -> None:
        try:
            result = self._stopped or await self._execute()
        except asyncio.CancelledError:
            if self._stopped is None:
                raise
            result = self._stopped
        except Expired as error:
            result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_LOST, error=str(error))
        except VersionConflict as error:
            reason = f"another writer changed state key {error.key!r}"
            result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason)
        except InvalidRequest as error:
            result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=str(error))
        except Exception as error:
            if not isinstance(error, CoordinatorError):
                _log.exception("task %s: internal error", self._assignment.task_id)
            result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_FAILED, error=f"{type(error).__name__}: {error}")
        finally:
            self.quotas.close()
        self._is_interruptible = False
        self._cancel_calls()
        if result.throttle == dispatch_pb2.THROTTLE_SCOPE_POOL:
            self._services.pause_pool(self._stream, result.retry_after_s)
        result.task_id, result.attempt = self.key
        result.log, result.tokens = self.log, self.quotas.tokens_charged
        self._result = result
        self._stream.send(result)

    async def _execute(self) -> AttemptResult:
        assignment, (supervisor, state, *_) = self._assignment, self._services
        self._is_interruptible = True
        try:
            if assignment.attempt > 1 and assignment.user:
                marker = await state.read(assignment.user, self._marker)
                if marker.version:
                    self._has_marker = True
                    return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result=marker.value.decode())
            await self.quotas.allocate()
            process = await (supervisor.pick_isolated() if assignment.isolate else supervisor.pick(self._stream.pool))
        except QuotaTooSmall:
            raise
        except QuotaExceeded as error:
            return _throttled(error)
        except CoordinatorError as error:
            outcome = task_pb2.ATTEMPT_OUTCOME_RELEASED
            return AttemptResult(outcome=outcome, error=str(error), retry_after_s=RELEASE_DELAY_S)
        timer = asyncio.get_running_loop().call_later(assignment.timeout_s, self._time_out)
        try:
            handled, writes = await process.run(self, self._invocation())
        except ChannelClosed:
            return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_CRASHED, error=process.exit_reason)
        finally:
            timer.cancel()
        self._is_interruptible = False
        result = AttemptResult(**vars(handled))
        if writes:
            result.result = await state.commit(
                assignment.user, self._marker, result.result, writes, self._reads, lambda: self._stream.holds(self)
            )
            self._has_marker = True
        return result

    def _invocation(self) -> Invocation:
        assignment = self._assignment
        return Invocation(
            *self.key,
            assignment.name,
            assignment.user,
            assignment.arguments,
            f"{assignment.task_id}.{assignment.submitted_unix_ms}",
            dict(assignment.steps) if assignment.steps else {},
            dict(assignment.trace_context) if assignment.trace_context else {},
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
                return request.respond(await self._read_state(key))
            case CacheVersion(key):
                return request.respond((await cache.read(key), cache.tuning))
            case CacheInvalidate(key):
                return request.respond((await cache.invalidate(key), cache.tuning))
            case SaveStep(name, value):
                await self._save_step(name, value)
                return request.respond(None)
            case Emit(value):
                await self._emit(value)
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
            # Concurrent reads must all return the version that the commit checks.
            self._reads.setdefault(key, await self._services.state.read(self._assignment.user, key))
        item = self._reads[key]
        return item.value.decode(errors="surrogateescape") if item.version else None

    async def _save_step(self, name: str, value: str) -> None:
        step = StepCheckpoint(task_id=self.key[0], attempt=self.key[1], name=name, value=value)
        acked = asyncio.Event()
        self._unacked_steps[name] = step, acked
        self._stream.send(step)
        await acked.wait()

    async def _emit(self, value: str) -> None:
        index = self._output[-1].index + 1 if self._output else 1
        output = EmittedOutput(task_id=self.key[0], attempt=self.key[1], index=index, value=value)
        self._output.append(output)
        self._output_bytes += output.ByteSize()
        while self._output_bytes > self._services.output_bytes_max and len(self._output) > 1:
            self._output_bytes -= self._output.popleft().ByteSize()
        self._stream.send(output)
        await self._stream.flushed.wait()

    async def _reserve_tokens(self, tokens: float) -> tuple[str, float, str]:
        try:
            return await self.quotas.reserve_tokens(tokens), 0, ""
        except QuotaExceeded as error:
            return "", error.retry_after_s, str(error)

    async def _submit(self, submission: task_pb2.TaskSubmission) -> str:
        return (await self._services.router.submit(submission)).id

    async def _wait_for_child(self, task_id: str) -> Any:
        self.awaited_children += 1
        self._stream.send_status()
        try:
            return task_result(await self.quotas.wait_unallocated(self._stream.waits.wait(*self.key, task_id)))
        finally:
            self.awaited_children -= 1
            self._stream.send_status()


def _throttled(error: QuotaExceeded) -> AttemptResult:
    """Return the result of an attempt that did not get its allocation."""
    result = AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=f"Throttled: {error}")
    if isinstance(error, InstanceFull):
        result.throttle = dispatch_pb2.THROTTLE_SCOPE_INSTANCE
    else:
        result.throttle, result.retry_after_s = dispatch_pb2.THROTTLE_SCOPE_USER, error.retry_after_s
    return result
