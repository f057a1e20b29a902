"""Replay a successful attempt before it commits, with the state that it has read, and without any effect."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from coordinator.common.model.errors import TaskCancelled
from worker_agent.common.protocol import requests
from worker_agent.common.protocol.requests import Invocation, Request
from worker_agent.errors import NonDeterministic
from worker_agent.handler.runner import Runner, describe_error
from worker_agent.testing.process.transport import OUTPUT_KINDS, Transport


async def check_replay(runner: Runner, invocation: Invocation, original: Transport) -> None:
    """Raise NonDeterministic if a replay makes other calls than the attempt has made through `original`."""
    trace = original.trace
    has_steps = any(entry.kind not in OUTPUT_KINDS for entry in trace.journal)
    if not has_steps and not trace.children:
        return
    if trace.has_polled:  # The reads that it has dropped cannot be repeated.
        return

    replay = _ReplayRuntime(original)
    failure = None
    try:
        await runner.run(invocation._replace(may_resume=True, is_same_code=True), replay)
    except NonDeterministic:
        raise
    except Exception as error:
        failure = error

    if replay.has_new_step and trace.unrecorded_steps:
        return  # A replay may run a failed step again, so this proves nothing.
    if replay.has_new_step:
        problem = "called a new step, or a step with other arguments"
    elif failure is not None:
        problem = f"raised {describe_error(failure)}"
    elif replay.children - trace.children:
        problem = "submitted another child task"
    else:
        return
    raise NonDeterministic(
        f"a replay of task {invocation.name!r} {problem}; take times, random values and other "
        "changing inputs from ctx.now(), ctx.uuid() or a step"
    ) from failure


class _ReplayRuntime:
    """A `Runtime` that passes reads on to the original attempt, and drops or refuses the rest."""

    def __init__(self, original: Transport) -> None:
        self.children: set[str] = set()
        self.has_new_step = False
        self._original = original

    async def call[R](self, request: Request[R]) -> R:
        return cast(R, await self._serve(request))

    async def _serve(self, request: Request[Any]) -> object:
        match request:
            case requests.StartStep():
                self.has_new_step = True
                raise TaskCancelled("a replay in AppTester runs no step")
            case requests.ReadJournal():  # An owner returns the steps first, and then the output.
                return sorted(self._original.trace.journal, key=lambda entry: entry.kind in OUTPUT_KINDS), ""
            case requests.Append() | requests.DropSignals() | requests.SettleTokens() | requests.SendSignal():
                return None
            case requests.Wait("running"):  # Another branch has not reached its end yet.
                await asyncio.Event().wait()
            case requests.Commit() | requests.Wait():
                raise TaskCancelled("it began a new wait")
            case requests.ReserveTokens():
                return requests.ReserveOutcome("replay")
            case requests.Submit(child):
                task_id = await self._original.call(requests.CheckSubmission(child))
                self.children.add(task_id)
                return task_id
        return await self._original.call(request)
