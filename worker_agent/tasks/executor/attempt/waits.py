"""Give up an attempt's slot and its quota allocation while it waits.

Invariant: an attempt holds a slot only while it is not waiting. Otherwise parents that wait for their children could
fill the pool, and the children would never start.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import Task
from coordinator.common.runtime.heap import weakly
from worker_agent.common.protocol.requests import Wait, Wakeup
from worker_agent.tasks.executor.attempt.messages import PATIENCE_S
from worker_agent.tasks.executor.attempt.provider import ProviderWaits
from worker_agent.tasks.executor.attempt.reporter import Reporter
from worker_agent.tasks.executor.attempt.state import AttemptState, Services
from worker_agent.tasks.executor.owners.link import OwnerLink
from worker_agent.tasks.executor.waiting import FULL, TimeLimit, Waiter
from worker_agent.tasks.quotas.attempt import AttemptQuotas

DOUBLINGS_MAX = 30
"""The cap on how often `linger` doubles a blocked replay's waiting time, so that the number cannot overflow."""


class AttemptWaits:
    """Serves the waits of one attempt, and keeps its slot, time limit and report in step with them."""

    def __init__(
        self,
        state: AttemptState,
        services: Services,
        *,
        link: OwnerLink,
        quotas: AttemptQuotas,
        limit: TimeLimit,
        reporter: Reporter,
    ) -> None:
        self._state = state
        self._holder = services.holder
        self._clock = services.clock
        self._idle_attempts = services.idle_attempts
        self._link = link
        self._quotas = quotas
        self._limit = limit
        self._reporter = reporter
        self._awaited_children = 0
        self._services = services
        self._provider: ProviderWaits | None = None
        self.waiter = Waiter(services.clock, weakly(self._on_wait_change))

    @property
    def provider(self) -> ProviderWaits:
        """The waits for a model provider, which keep the slot. Created on first use, because they are rare."""
        if self._provider is None:
            self._provider = ProviderWaits(
                self._state, self._services, waiter=self.waiter, limit=self._limit, reporter=self._reporter
            )
        return self._provider

    @property
    def is_waiting(self) -> bool:
        """Whether the attempt needs no slot, because it is idle, awaits a child or runs a resident."""
        return self._awaited_children > 0 or self._state.reservation is not None or self.waiter.is_idle

    @property
    def awaits_provider(self) -> bool:
        """Whether a model call is waiting out an outage."""
        return self._provider is not None and self._provider.has_calls

    def update_slot(self) -> None:
        """Free the slot, or take it again, after `is_waiting` has changed."""
        if not self._state.has_ended:
            self._holder.set_has_slot(self._state.held, not self.is_waiting)
            capacity = self._services.capacity
            if capacity:  # Its permits do not count while it waits.
                capacity.memory.grant()
                capacity.sandboxes.grant()

    def close(self) -> None:
        """Free the slot for good."""
        if self._provider:
            self._provider.close()
        self._idle_attempts.discard(self._state.held)
        self._holder.set_has_slot(self._state.held, False)

    def stay_s(self, request: Wait) -> float:
        """Return for how much longer a wait may stay in memory before the attempt is suspended."""
        stay_s = self._services.in_memory_s(request, self._link.steps, len(self._idle_attempts))
        # Count from the start of the wait, so that background steps cannot keep the attempt in memory forever.
        if request.since_unix_ms and not request.children:
            waited_ms = max(0, self._clock.wall_ms() - request.since_unix_ms)
            stay_s -= waited_ms / 1000
        return stay_s

    async def wait(self, request: Wait, stay_s: float) -> Wakeup:
        """Wait for a time or a signal. After `stay_s`, tell the handler to suspend instead."""
        waiting = self.waiter.wait(request, stay_s)
        # A running step still needs the allocation, `wait_for_child` releases it itself, and a resident has none.
        if request.activity == "running" or request.children or self._state.reservation:
            return await waiting
        return await self._quotas.wait_unallocated(waiting, continues=lambda wakeup: not wakeup.must_suspend)

    async def wait_for_child(self, task_id: str) -> Task:
        """Return a task once it has ended. Raises TaskNotFound or WaitCycle."""
        self._awaited_children += 1
        self.update_slot()
        try:
            # The end of the attempt may not have cancelled this wait yet, and nothing would release its allocation.
            outcome = self._link.outcome(task_id)
            return await self._quotas.wait_unallocated(outcome, continues=lambda _: not self._state.has_ended)
        finally:
            self._awaited_children -= 1
            self.update_slot()

    async def linger(self) -> None:
        """Wait longer for a replaying handler to repeat a recorded call, before its task is paused again.

        The total wait is PATIENCE_S, doubled for each earlier pause. The extra time is at most the task's timeout.
        """
        if len(self._idle_attempts) >= FULL:
            return
        assignment = self._state.assignment
        doublings = min(assignment.pauses, DOUBLINGS_MAX)
        extra_s = PATIENCE_S * (2**doublings - 1)  # The handler has already waited for PATIENCE_S.
        lingering = self.waiter.linger(min(extra_s, assignment.timeout_s))
        await self._quotas.wait_unallocated(lingering, continues=lambda _: False)

    def _on_wait_change(self) -> None:
        state = self._state
        # A stop or a crash also ends the wait. Do not report that, so that the owner knows that the handler was idle.
        if state.has_ended or state.stopped or (state.process and state.process.is_disconnected):
            return
        is_idle = self.waiter.is_idle
        was_idle = state.held in self._idle_attempts
        if is_idle != was_idle:
            if is_idle:
                self._idle_attempts.add(state.held)
            else:
                self._idle_attempts.remove(state.held)
            self._limit.update(is_idle=is_idle)
            self._reporter.note_idleness(is_idle=is_idle)
            self.update_slot()
        self._reporter.send_wait(self.waiter.current_wait())
