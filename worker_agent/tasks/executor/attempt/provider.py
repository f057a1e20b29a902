"""Let a model call inside a step wait for its provider, while the attempt keeps its slot.

Invariant: such attempts hold at most half of an instance's slots in a pool, or one. The rest is kept for tasks that do
not need that provider. An attempt keeps its place from a call's first failure until its last try.
"""

from __future__ import annotations

from worker_agent.common.model_errors import DETAIL_CHARS_MAX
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
        """Whether any model call of the attempt has failed and is still being retried."""
        return bool(self._calls)

    async def wait(self, request: AwaitProvider) -> bool:
        """Wait `request.delay_s` before a failed model call is retried, with the attempt's timeout paused.

        Return True after the delay. Return False early if the attempt must leave the instance, or if too many of the
        pool's attempts are already waiting for a provider.
        """
        if self._waiter.must_not_idle or not self._pool.admit_provider_wait(self._held):
            return False
        self._calls.add(request.call)
        self._reporter.send_provider_fault(request.fault[:DETAIL_CHARS_MAX] or "the model endpoint is unavailable")
        with self._limit.paused(refund_s=request.failed_s):
            return await self._waiter.pause(request.delay_s)

    def end(self, call: int) -> None:
        """Record that the model call with this number is no longer being retried."""
        if call not in self._calls:
            return
        self._calls.remove(call)
        if not self._calls:
            self.close()

    def close(self) -> None:
        """Stop counting the attempt among those that wait for a provider, and clear the fault in its report."""
        self._pool.end_provider_wait(self._held)
        self._reporter.send_provider_fault("")
