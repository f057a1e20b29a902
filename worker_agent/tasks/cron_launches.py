"""Run a launch of a job that submits a task.

The launch lasts as long as its task, so overlap policies, timeouts and the history work as they do for a process. The
idempotency key is the job and the scheduled time. A worker that gives up the launch therefore leaves the task running,
and the next attempt finds it. The task's deadline is the job's timeout, so it ends even if no worker is watching.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.options import parse_json_object
from coordinator.common.rpc.retry import may_retry
from coordinator.common.runtime.shielding import shield
from coordinator.fleet.tasks.client import AsyncTaskHandle, AsyncTasksClient
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.cluster.cron.task_launch import SubmittedTask

_log = logging.getLogger(__name__)

RETRY_S = 1.0
_LAUNCH_STATES = {
    "succeeded": types_pb2.LAUNCH_STATE_SUCCEEDED,
    "cancelled": types_pb2.LAUNCH_STATE_CANCELLED,
    "expired": types_pb2.LAUNCH_STATE_TIMED_OUT,
}


def launch_task(
    tasks: AsyncTasksClient,
    router: TaskRouter,
    dispatch: session_pb2.LaunchDispatch,
    write: Callable[[bytes], None],
    on_submitted: Callable[[str], None],
) -> SubmittedTask:
    """Begin a launch of a job that has a task. `write` takes its output, and `on_submitted` the task's id."""
    if dispatch.spec.fan_out:
        return LoopLaunch(router, dispatch.spec)
    return TaskLaunch(tasks, dispatch, write, on_submitted)


class TaskLaunch:
    """Submits a launch's task as soon as it is created, and watches it until `close`."""

    def __init__(
        self,
        tasks: AsyncTasksClient,
        dispatch: session_pb2.LaunchDispatch,
        write: Callable[[bytes], None],
        on_submitted: Callable[[str], None],
    ) -> None:
        self._write = write
        self._on_submitted = on_submitted
        self._submission = asyncio.create_task(_submit(tasks, dispatch))
        self.outcome = asyncio.create_task(self._watch())
        """Resolves to the launch's final state and reason."""

    async def cancel(self, grace_s: float) -> None:
        """Cancel the task, and wait up to `grace_s` for it to stop."""
        with suppress(TimeoutError, CoordinatorError):
            async with asyncio.timeout(max(grace_s, RETRY_S)):
                handle = await shield(self._submission)
                await handle.cancel()
                await asyncio.wait([self.outcome])

    async def close(self) -> None:
        """Stop watching. The task is not affected."""
        self._submission.cancel()
        self.outcome.cancel()
        await asyncio.gather(self._submission, self.outcome, return_exceptions=True)

    async def _watch(self) -> tuple[types_pb2.LaunchState.ValueType, str]:
        try:
            handle = await self._submission
            self._on_submitted(handle.id)
            self._write(f"task {handle.id}\n".encode())
            task = await handle.wait(load=False)
        except CoordinatorError as error:
            return types_pb2.LAUNCH_STATE_FAILED, str(error)
        try:
            async for line in handle.logs():
                self._write(f"{line.text}\n".encode())
        except CoordinatorError as error:  # The task's outcome stands.
            self._write(f"cannot read the task's log: {error}\n".encode())
        if text := task.error or task.result:
            self._write(f"{text.rstrip()}\n".encode())
        state = _LAUNCH_STATES.get(task.state, types_pb2.LAUNCH_STATE_FAILED)
        # Every role can read the reason, so the handler's error goes only to the output.
        return state, "" if state == types_pb2.LAUNCH_STATE_SUCCEEDED else f"task {task.id} {task.state}"


class LoopLaunch:
    """Counts the users of a job that fans out. Their runs are schedules, which do not depend on the launch."""

    def __init__(self, router: TaskRouter, spec: types_pb2.CronJobSpec) -> None:
        self.outcome = asyncio.create_task(self._sync(router, spec))

    async def cancel(self, grace_s: float) -> None:
        """Do nothing: there is no task to cancel."""

    async def close(self) -> None:
        """Stop counting."""
        self.outcome.cancel()
        await asyncio.gather(self.outcome, return_exceptions=True)

    async def _sync(
        self, router: TaskRouter, spec: types_pb2.CronJobSpec
    ) -> tuple[types_pb2.LaunchState.ValueType, str]:
        try:
            count = await router.sync_loop(spec.task, spec.timeout_s)
        except CoordinatorError as error:
            return types_pb2.LAUNCH_STATE_FAILED, f"cannot count the users: {error}"
        return types_pb2.LAUNCH_STATE_SUCCEEDED, f"fans out to {count:,} user{'' if count == 1 else 's'}"


async def _submit(tasks: AsyncTasksClient, dispatch: session_pb2.LaunchDispatch) -> AsyncTaskHandle:
    spec, launch = dispatch.spec, dispatch.launch
    while True:
        try:
            return await tasks.submit(
                spec.task,
                parse_json_object(spec.task_arguments or "{}"),
                user=spec.task_user,
                priority="P5",
                deadline_s=spec.timeout_s,
                timeout_s=spec.timeout_s,
                attempts_max=1 if spec.retry == types_pb2.RETRY_POLICY_NEVER else 0,
                idempotency_key=f"{SYSTEM_PREFIX}cron/{launch.job_id}/{launch.scheduled_at_unix_ms}",
            )
        except CoordinatorError as error:
            if not may_retry(error):
                # The message is left out, because it may quote the arguments. The launch's history has it.
                _log.error("cron job %s cannot submit task %r: %s", launch.job_id, spec.task, type(error).__name__)
                raise
        await asyncio.sleep(RETRY_S)
