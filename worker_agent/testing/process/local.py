"""Run handlers on the test's event loop. Every failure is final, so that the test sees it and decides about a retry."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from coordinator.api.v1 import task_pb2
from coordinator.common.model.usage import Usage
from coordinator.common.runtime.shielding import shield
from coordinator.fleet.tasks.model import ERROR_CHARS_MAX
from worker_agent.common.protocol.channel import resolved
from worker_agent.common.protocol.commands import AnnounceMessage, HandlerResult, RunResult
from worker_agent.common.protocol.requests import Changes, Invocation
from worker_agent.errors import NeedsResident, Released, Suspended, user_facing
from worker_agent.handler.runner import Runner, describe_error
from worker_agent.runtime.llm.outages import deciding_error
from worker_agent.sdk.app import App
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.processes.process import RunningAttempt
from worker_agent.testing.cluster import FOREVER_S
from worker_agent.testing.process.replay_check import check_replay
from worker_agent.testing.process.transport import Transport

PATIENCE_S = 0.25
"""How long a replay may be blocked, beyond the time for which the task's attempts have run."""


class LocalProcess:
    """An `AttemptProcess`, and the `Processes` that always pick it. `connect` returns the transport of an attempt."""

    app_version = ""
    is_outdated = False
    exit_reason = ""
    is_disconnected = False

    def __init__(
        self,
        app: App,
        runner: Runner,
        *,
        connect: Callable[[ExecutorAttempt], Transport],
        errors: dict[str, BaseException],
        checks_replay: bool,
    ) -> None:
        """What a handler raises is put into `errors`, by its task's id."""
        self.temporary = os.path.realpath(tempfile.gettempdir())
        self.retired = asyncio.Event()
        self.id = "local"
        self.task_names = frozenset(app.handlers)
        self.last_attempts: list[RunningAttempt] = []
        self.last_loop_holders: set[RunningAttempt] | None = None
        self._app = app
        self._runner = runner
        self._connect = connect
        self._errors = errors
        self._checks_replay = checks_replay
        self._running_s: defaultdict[str, float] = defaultdict(float)
        """By task, how long its earlier attempts took in real time."""

    async def pick(self, pool: str, *, is_urgent: bool) -> LocalProcess:
        """See `Processes`."""
        return self

    async def pick_isolated(self, user: str) -> LocalProcess:
        """See `Processes`."""
        return self

    async def pick_for_group(self, group_id: str) -> LocalProcess:
        """See `Processes`."""
        return self

    async def handle_timeout(self, attempt: RunningAttempt) -> tuple[float, str]:
        """Extend every timeout, because the handler may be at a breakpoint."""
        return FOREVER_S, ""

    def call(self, command: AnnounceMessage) -> asyncio.Future[Any]:
        """See `AttemptProcess`."""
        arguments = (command.task_id, command.attempt, command.message_id, command.may_take)
        asyncio.get_running_loop().call_soon(self._runner.interrupt, *arguments)  # After the handler has started.
        return resolved(None)

    def read_stopped_call(self, reservation_id: str) -> asyncio.Future[Usage]:
        """See `AttemptProcess`."""
        return self._runner.stopped_calls.claim(reservation_id)

    async def run(self, attempt: RunningAttempt, invocation: Invocation) -> RunResult:
        """Return an attempt's result and its state changes. Cancellation stops the handler, and waits for it."""
        assert isinstance(attempt, ExecutorAttempt)
        started_s = time.monotonic()
        handler = asyncio.create_task(self._run_handler(self._connect(attempt), invocation))
        try:
            outcome = await shield(handler)
        except asyncio.CancelledError:
            handler.cancel()
            self._runner.unblock_threads(handler)
            await asyncio.wait([handler])
            raise
        finally:
            self._running_s[invocation.task_id] += time.monotonic() - started_s
        if isinstance(outcome, BaseException):
            return self._result_of_error(invocation.task_id, outcome), Changes()
        return outcome

    async def _run_handler(self, transport: Transport, invocation: Invocation) -> RunResult | BaseException:
        """Return the handler's exception instead of raising it. In a task, SystemExit would end the event loop."""
        try:
            return await self._run_and_check(transport, invocation)
        except GeneratorExit:
            raise
        except BaseException as error:
            return error

    async def _run_and_check(self, transport: Transport, invocation: Invocation) -> RunResult:
        started_s = time.monotonic()
        patience_s = PATIENCE_S + self._running_s[invocation.task_id]
        invocation = invocation._replace(patience_s=patience_s)
        returned = await self._runner.run(invocation, transport)
        await asyncio.sleep(0)  # A lazy append may not have been served yet.
        is_batch = self._app.handlers[invocation.name].batch_size > 0
        if self._checks_replay and not is_batch:
            patience_s += time.monotonic() - started_s
            await check_replay(self._runner, invocation._replace(patience_s=patience_s), transport)
        changes = await transport.prepare_commit(returned.changes)
        result = HandlerResult(
            task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, returned.result, finish_reason=returned.finish_reason
        )
        return result, changes

    def _result_of_error(self, task_id: str, error: BaseException) -> HandlerResult:
        if isinstance(error, NeedsResident):
            return HandlerResult(task_pb2.ATTEMPT_OUTCOME_RELEASED, resident=error.name)
        if isinstance(error, Released):
            return HandlerResult(task_pb2.ATTEMPT_OUTCOME_RELEASED)
        if isinstance(error, Suspended):
            return HandlerResult(task_pb2.ATTEMPT_OUTCOME_SUSPENDED)
        self._errors[task_id] = error
        cause = deciding_error(error)
        code, message = user_facing(cause) or ("", describe_error(cause))
        text = message[:ERROR_CHARS_MAX].encode(errors="replace").decode()
        return HandlerResult(task_pb2.ATTEMPT_OUTCOME_REJECTED, error=text, error_code=code)
