"""Let a model call inside a step wait for its provider, while the attempt keeps its slot.

Invariant: such attempts hold at most half of an instance's slots in a pool, or one. The rest is kept for tasks that do
not need that provider. An attempt keeps its place from a call's first failure until its last try.
"""

from __future__ import annotations

from worker_agent.common.model_errors import describe_fault
from worker_agent.common.protocol.requests import AwaitProvider
from worker_agent.tasks.executor.attempt.reporter import Reporter
from worker_agent.tasks.executor.attempt.state import AttemptState, Services
from worker_agent.tasks.executor.waiting import TimeLimit, Waiter


class ProviderWaits:
    """Serves `AwaitProvider` and `EndProviderWait` for one attempt."""

    def __init__(
        self, state: AttemptState, services: Services, *, waiter: Waiter, limit: TimeLimit, reporter: Reporter
    ) -> None:
        self._held = state.held
        self._pool = services.holder.pools[state.assignment.pool]
        self._waiter = waiter
        self._limit = limit
        self._reporter = reporter
        self._calls: set[int] = set()

    @property
    def has_calls(self) -> bool:
        """Whether any call is between its first failure and its last try."""
        return bool(self._calls)

    async def wait(self, request: AwaitProvider) -> bool:
        """Return True after the delay, or False as soon as it is known that the call must not wait."""
        if self._waiter.must_not_idle or not self._pool.admit_provider_wait(self._held):
            return False
        self._calls.add(request.call)
        fault = describe_fault(request.error)  # The rest may quote a prompt, which operators must not see.
        self._reporter.send_provider_fault(fault or "the model endpoint is unavailable")
        with self._limit.paused(refund_s=request.failed_s):
            return await self._waiter.pause(request.delay_s)

    def end(self, call: int) -> None:
        """Note that a call no longer waits."""
        if call not in self._calls:
            return
        self._calls.remove(call)
        if not self._calls:
            self.close()

    def close(self) -> None:
        """Give up the attempt's place."""
        self._pool.end_provider_wait(self._held)
        self._reporter.send_provider_fault("")
