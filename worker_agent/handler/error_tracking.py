"""Show a handler's failure to error trackers, as an exception in the process where it was raised."""

from __future__ import annotations

import asyncio
import logging
import sys
from types import TracebackType

from coordinator.common.model.errors import TaskCancelled
from worker_agent.common.model_errors import ModelError
from worker_agent.common.protocol.requests import Invocation
from worker_agent.errors import RetryAfter, user_facing
from worker_agent.runtime.app_code import FRAMEWORK_PATHS
from worker_agent.runtime.llm.outages import deciding_error
from worker_agent.runtime.logs import FAILURE_LOGGER


def log_failure(error: BaseException, invocation: Invocation) -> None:
    """Log the exception that has failed an attempt, unless it is a cancellation, RetryAfter or user-facing error.

    Call it in the attempt's asyncio task. This removes the framework's frames from the exception's traceback.
    """
    task = asyncio.current_task()
    cause = deciding_error(error)
    is_cancelled = isinstance(cause, TaskCancelled) or bool(task and task.cancelling())
    is_deliberate = (isinstance(cause, RetryAfter) and not isinstance(cause, ModelError)) or bool(user_facing(cause))
    if is_cancelled or is_deliberate:
        return
    _drop_framework_frames(error)
    details = {"task_name": invocation.name, "task_id": invocation.task_id, "task_attempt": invocation.attempt}
    if "sentry_sdk" in sys.modules:
        import sentry_sdk

        # From version 3, Sentry makes no events of log records by default. Where it does, it drops the duplicate.
        sentry_sdk.capture_exception(error, tags=details)
    # The logger is not created earlier, because the app's `logging.config.dictConfig` would disable it.
    logging.getLogger(FAILURE_LOGGER).error("task %s failed", invocation.name, exc_info=error, extra=details)


def _drop_framework_frames(error: BaseException) -> None:
    """Remove the framework's frames from the tracebacks of an exception and of those chained or grouped in it.

    An error tracker would upload their local variables, which include the user's key and the providers' keys.
    """
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        each.__traceback__ = _without_framework(each.__traceback__)
        pending += [each.__cause__, each.__context__]
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions


def _without_framework(traceback: TracebackType | None) -> TracebackType | None:
    kept = []
    while traceback:
        if not traceback.tb_frame.f_code.co_filename.startswith(FRAMEWORK_PATHS):
            kept.append(traceback)
        traceback = traceback.tb_next
    rebuilt = None
    for each in reversed(kept):
        rebuilt = TracebackType(rebuilt, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return rebuilt
