"""Retry a model call inside its step during a provider's outage, where ending the attempt would repeat other work.

A step starts again from its top. That is harmless if the step is the model call itself, so its task waits without a
slot. But a whole agent or a graph's node may have run a tool before it called the model. There the *call* waits, and is
sent again. If it may not wait, or gives up, its error is raised, and restarting the step uses an attempt; see
`mark_restart`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any

from worker_agent.common.protocol.requests import AwaitProvider, EndProviderWait, Now, Runtime
from worker_agent.errors import ProviderOutage
from worker_agent.runtime.invoke import ignore_outcome
from worker_agent.runtime.replay.work import Work

WAIT_S_MAX = 3_600.0
DELAY_S_MIN = 1.0
DELAY_S_MAX = 30.0
"""Bounds of the delay between two tries. It grows with the length of the outage so far."""

_log = logging.getLogger("task")
_numbers = itertools.count()


def _may_wait_in(work: Work) -> bool:
    """Return whether a model call inside this step should wait out an outage, instead of raising its error."""
    steps = work.chain()
    return any(each.may_have_effects for each in steps) and all(each.waits_for_provider for each in steps)


class ProviderWait:
    """Handles the backoff between the tries of one model call inside the step `work`, during a provider's outage.

    Create it before the first try, and `close` it after the last.

    Use `wait` and `close` on the attempt's loop.
    """

    def __init__(self, runtime: Runtime, work: Work, wait_s_max: float = WAIT_S_MAX) -> None:
        self._runtime = runtime
        self._work = work
        self._wait_s_max = wait_s_max
        self._number = next(_numbers)
        self._tried_at_s = time.monotonic()
        self._since_ms = 0
        """The Unix time at which the call's first try failed, or 0."""

    async def wait(self, outage: ProviderOutage) -> bool:
        """Return True when it is time to send the call again, or False if its error is to be raised.

        Raises:
            TaskCancelled: The attempt has ended.
        """
        if not _may_wait_in(self._work):
            return False
        now_ms = await self._runtime.call(Now())
        is_first = not self._since_ms
        self._since_ms = self._since_ms or now_ms
        # `WAIT_S_MAX` applies to the whole step. Otherwise each of the client's own retries would wait that long.
        self._work.outage_since_ms = self._work.outage_since_ms or now_ms
        lasted_s = (now_ms - self._work.outage_since_ms) / 1000
        delay_s = _delay_s(lasted_s, asked_s=outage.delay_s)
        waited_s = (now_ms - self._since_ms) / 1000
        if lasted_s + delay_s > WAIT_S_MAX or waited_s + delay_s > self._wait_s_max:
            return False
        if is_first:
            _log.warning("a model call in step %r has met an outage: %s", self._work.name, outage)
        failed_s = time.monotonic() - self._tried_at_s
        self._extend_timeouts(failed_s=failed_s, delay_s=delay_s)
        request = AwaitProvider(call=self._number, fault=outage.fault, delay_s=delay_s, failed_s=failed_s)
        for step in self._work.chain():
            step.provider_waits += 1
        try:
            may_resend = await self._runtime.call(request)
        finally:
            for step in self._work.chain():
                step.provider_waits -= 1
        self._tried_at_s = time.monotonic()
        return may_resend

    def _extend_timeouts(self, *, failed_s: float, delay_s: float) -> None:
        """Keep a failed try and the delay after it from counting towards the steps' own timeouts."""
        now_s = asyncio.get_running_loop().time()
        for step in self._work.chain():
            start_s = max(now_s - failed_s, step.excused_until_s)  # Calls that wait side by side count once.
            end_s = now_s + delay_s
            if step.until_s and end_s > start_s:
                step.until_s += end_s - start_s
                step.excused_until_s = end_s

    def note_answer(self) -> None:
        """Reset the step's outage timer after a successful call, so that a later outage gets the full `WAIT_S_MAX`."""
        self._work.outage_since_ms = 0

    @property
    def has_begun(self) -> bool:
        """Whether this call has started to wait for the provider, and so needs `close`.

        It stays false if `wait` returned at once, without waiting.
        """
        return bool(self._since_ms)

    def close(self) -> None:
        """Tell the worker that this call no longer waits for the provider.

        It awaits nothing, so a cancelled call can use it too.
        """
        if self.has_begun:
            ending = asyncio.ensure_future(self._runtime.call(EndProviderWait(self._number)))
            # If the attempt has ended, so has the wait.
            ending.add_done_callback(ignore_outcome)


async def call_patiently(
    function: Callable[[], Awaitable[Any]], wait: ProviderWait, find_outage: Callable[[Exception], object]
) -> Any:
    """Return the result of a model step's function, and call it again while its provider refuses the request."""
    try:
        while True:
            try:
                result = await function()
            except Exception as error:
                outage = find_outage(error)
                if not (isinstance(outage, ProviderOutage) and outage.is_unanswered and await wait.wait(outage)):
                    raise
            else:
                wait.note_answer()
                return result
    finally:
        wait.close()


def _delay_s(lasted_s: float, *, asked_s: float) -> float:
    """Return the delay before the next try. It is random, so that the calls do not all return at once."""
    spread_s = min(max(lasted_s, DELAY_S_MIN), DELAY_S_MAX) / 2
    return max(asked_s, spread_s) + random.uniform(0, spread_s)
