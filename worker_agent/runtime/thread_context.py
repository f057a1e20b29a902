"""Carry a task's context variables into threads, as asyncio carries them into its tasks.

A thread gets those of the code that starts it. A pool's threads serve many tasks, so they start with none, and each
job gets those of the code that submits it. Code outside the app, such as a test beside an `AppTester`, is unaffected.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, copy_context
from functools import cache, partial, wraps
from typing import Any

from worker_agent.runtime.metering.attribution import PROCESS, current_owner, inheriting_threads


@cache
def carry_context() -> None:
    """Patch `Thread.start` and `ThreadPoolExecutor.submit`, once, to pass on the caller's context variables."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_in_context(self: threading.Thread) -> None:
        has_context = isinstance(getattr(self, "_context", None), Context)  # From `Thread(context=...)`.
        if current_owner.get() is not PROCESS and not has_context and self.ident is None:
            vars(self)["run"] = partial(_run_thread, self, copy_context(), self.run)
        start(self)

    @wraps(submit)
    def submit_in_context(self: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        # A context cannot be sent to another interpreter.
        if current_owner.get() is PROCESS or type(self).__name__ == "InterpreterPoolExecutor":
            return submit(self, function, *args, **kwargs)
        return Context().run(submit, self, _run_job, copy_context(), partial(function, *args, **kwargs))

    threading.Thread.start = start_in_context  # type: ignore[method-assign]
    ThreadPoolExecutor.submit = submit_in_context  # type: ignore[method-assign, assignment]


def _run_thread(thread: threading.Thread, context: Context, run: Callable[[], object]) -> None:
    del vars(thread)["run"]  # A finished thread must not keep the task's data alive.
    context.run(inheriting_threads.set, (*context.get(inheriting_threads, ()), thread))
    context.run(run)


def _run_job(context: Context, job: Callable[[], Any]) -> Any:
    for variable, value in copy_context().items():  # What the pool's initializer has set.
        if variable not in context:
            context.run(variable.set, value)
    return context.run(job)
