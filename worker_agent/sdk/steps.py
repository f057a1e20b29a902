"""`Step`: a step's own retries and timeout, and steps that must not run twice."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.keys import check_key
from coordinator.common.runtime.backoff import backoff_s
from coordinator.fleet.tasks.waits import check_duration
from worker_agent.common.protocol.requests import Now
from worker_agent.errors import OutcomeUnknown, StepTimeout
from worker_agent.runtime.blocking import run_for
from worker_agent.runtime.invoke import current_caller
from worker_agent.runtime.llm.outages import deciding_error, is_permanent, requested_delay_s
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.failures import is_replayed, restore_failure, store_failure
from worker_agent.runtime.replay.entries.identity import NOT_DECLARED
from worker_agent.runtime.replay.operations.tries import FailedTries
from worker_agent.runtime.replay.pending import Pending

BACKOFF_S, BACKOFF_S_MAX = 1.0, 60.0


@dataclass(frozen=True)
class Step:
    """A step's name with options. Pass it to `ctx.step` in place of the name. The options may change in a deployment.

    Args:
        name: The step's name.
        inputs: What the function depends on besides its arguments, such as `[order_id]` for a closure that captures
            that variable, or `[]` for one that captures only a client. A replay compares them like arguments. For a
            method, they take the place of its object.
        retries: How often to call the function again after an exception or a timeout, with backoff from 1 s.
            The count survives a crash, and starts again if the handler raises and the task is retried.
            A `PermanentError` is not retried. Only the task's retry calls the function again once a step inside it
            has finished, or after a `RetryAfter` of over a minute.
        timeout_s: The limit of each call, in place of the task's. After the last one the step raises `StepTimeout`.
            An async function is cancelled. A plain one cannot be stopped, so it runs on and its result is ignored.
        at_most_once: Record the start first. If the step is cut off, a replay raises `OutcomeUnknown` instead of
            calling the function again. If it has failed, a replay raises its exception.
        wait_for_provider: During an outage, a model call inside the step waits and is sent again, so that the step
            need not start over. Pass False if the step has a fallback of its own, and needs the error at once.

    Raises:
        InvalidRequest: A value is invalid, or `at_most_once` is combined with retries.

    Examples:
        ```python
        page = await ctx.step(Step("fetch", retries=3, timeout_s=20), fetch, url)
        await ctx.step(Step("send", at_most_once=True), send_sms, text)
        ```
    """

    name: str
    _: KW_ONLY
    inputs: object = NOT_DECLARED
    retries: int = 0
    timeout_s: float | None = None
    at_most_once: bool = False
    wait_for_provider: bool = True

    def __post_init__(self) -> None:
        check_name(self.name)
        if type(self.retries) is not int or self.retries < 0:
            raise InvalidRequest(f"step {self.name!r} has retries={self.retries!r}; use a whole number from 0")
        if self.timeout_s is not None and not check_duration(self.timeout_s, "timeout_s"):
            raise InvalidRequest(f"step {self.name!r} has timeout_s=0; use a positive number, or None")
        if self.at_most_once and self.retries:
            raise InvalidRequest(f"step {self.name!r} has at_most_once=True and retries; leave one of them out")

    @property
    def _only_declares_inputs(self) -> bool:
        """Whether it runs just like a step that has only a name."""
        has_options = self.retries or self.timeout_s or self.at_most_once or not self.wait_for_provider
        return self.inputs is not NOT_DECLARED and not has_options


def check_name(name: str) -> str:
    """Return a step's name. Raises InvalidRequest."""
    check_key(name, "step name")
    if not name.isprintable():
        raise InvalidRequest(f"step name {name!r} has control characters; use printable text")
    return name


async def run_step(replay: Replay, step: Step, function: Callable[[], Awaitable[Any]]) -> Any:
    """Call a function as its options say. This runs inside the step.

    A retry of the task forgets a step's failure. Where the step must not start again, a separate entry says so.
    """
    scope, work = replay.scope, replay.work
    assert work is not None
    scope.is_covered, work.may_repeat = True, bool(step.retries)
    work.waits_for_provider = step.wait_for_provider
    started, timed_out = f"{scope.path}/started", f"{scope.path}/timed out after {step.timeout_s}"
    if step.at_most_once and (failure := await replay.recall(started)) is not None:
        raise (failure and restore_failure(failure)) or OutcomeUnknown(
            f"step {step.name!r} was cut off and must not run twice, so its outcome is unknown; catch OutcomeUnknown "
            "to find out or to tell the user"
        )
    if not step.retries and await replay.recall(timed_out) is not None:
        raise _timeout(step)
    if step.at_most_once:
        replay.remember(started, "", "effect")
        await replay.writer.flush()
    tries = await replay.tries.load(scope.path) if step.retries else FailedTries()
    if tries.last_failure and tries.failures > step.retries:
        raise restore_failure(tries.last_failure) or OutcomeUnknown(f"step {step.name!r} has no retry left")
    while True:
        if tries.next_unix_ms:
            await replay.waits.wait(Pending(work, tries.next_unix_ms))
        timeout = _timeout(step) if step.timeout_s else None
        try:
            return await (_run_limited(replay, step, function, timeout) if timeout else function())
        except Exception as error:
            replay.check()
            failures = tries.failures + 1
            is_spent = failures > step.retries
            if is_spent and step.retries:
                await replay.tries.record(scope.path, FailedTries(failures, last_failure=store_failure(error)))
            if is_spent or work.has_effects or (error is not timeout and not _may_retry_in_place(error)):
                if error is timeout or step.at_most_once:
                    replay.remember(started if step.at_most_once else timed_out, store_failure(error))
                    await replay.writer.flush()
                raise
            usual_delay_s = backoff_s(failures, BACKOFF_S * random.uniform(1, 1.25), BACKOFF_S_MAX)
            delay_s = max(usual_delay_s, requested_delay_s(error))
        replay.retract_step()
        scope.occurrences, scope.opaque_callers = {}, {}  # An inner step keeps its idempotency key.
        tries = FailedTries(failures, next_unix_ms=await replay.request(Now()) + math.ceil(1000 * delay_s))
        await replay.tries.record(scope.path, tries)


def _may_retry_in_place(error: Exception) -> bool:
    """Return whether a step's own retries apply to an error. A long delay is left to the task, which frees its slot."""
    is_settled = is_permanent(error) or is_replayed(deciding_error(error))
    return not is_settled and requested_delay_s(error) <= BACKOFF_S_MAX


async def _run_limited(replay: Replay, step: Step, function: Callable[[], Awaitable[Any]], error: Exception) -> Any:
    work = replay.work
    assert work is not None
    assert step.timeout_s is not None
    loop = asyncio.get_running_loop()
    work.until_s = loop.time() + step.timeout_s
    call = asyncio.create_task(run_for(current_caller(), function()))
    call.add_done_callback(lambda _: call.cancelled() or call.exception())
    try:
        awaited_until_s = 0.0
        while not call.done() and awaited_until_s < work.until_s:  # A wait for a provider moves the end.
            awaited_until_s = work.until_s
            await asyncio.wait([call], timeout=awaited_until_s - loop.time())
    except asyncio.CancelledError:
        call.cancel()
        await asyncio.wait([call])
        raise
    if call.cancel():
        raise error
    return call.result()


def _timeout(step: Step) -> StepTimeout:
    return StepTimeout(
        f"step {step.name!r} timed out after {step.timeout_s:g} s; give it a longer timeout_s or retries"
    )
