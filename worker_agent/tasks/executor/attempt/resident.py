"""What is different about an attempt that runs a resident program. See worker_agent/residents/README.md.

Invariant: the resident's memory is reserved from before its handler starts until its last process is gone.
"""

from __future__ import annotations

import math
from functools import partial

from coordinator.api.v1.dispatch_pb2 import AttemptWrite
from worker_agent.common.protocol.requests import EVICT, LEAVE
from worker_agent.tasks.executor.attempt.log import RESIDENT_LOG_BYTES_MAX, AttemptLog
from worker_agent.tasks.executor.attempt.messages import with_model_usage
from worker_agent.tasks.executor.attempt.reporter import Reporter
from worker_agent.tasks.executor.attempt.state import AttemptState, Services
from worker_agent.tasks.executor.attempt.usage import AttemptUsage
from worker_agent.tasks.executor.attempt.waits import AttemptWaits
from worker_agent.tasks.executor.owners.link import OwnerLink
from worker_agent.tasks.executor.residents import MemoryReservation
from worker_agent.tasks.executor.turn_calls import TurnCalls
from worker_agent.tasks.quotas.attempt import AttemptQuotas

WARM_UP_S = 20.0
"""How long a resident stays exempt from throttling once it is ready, because its first turn loads more code."""


class ResidentAttempt:
    """Reserves a resident's memory, and reports its state. Call `admit` first, and `release_memory` in any case."""

    def __init__(
        self,
        state: AttemptState,
        services: Services,
        *,
        link: OwnerLink,
        log: AttemptLog,
        quotas: AttemptQuotas,
        usage: AttemptUsage,
        reporter: Reporter,
        waits: AttemptWaits,
    ) -> None:
        self._state = state
        self._residents = services.residents
        self._clock = services.clock
        self._link = link
        self._log = log
        self._quotas = quotas
        self._usage = usage
        self._reporter = reporter
        self._waits = waits
        self._stored_tokens = 0.0
        self._reservation = MemoryReservation(
            memory_mb=state.assignment.resident_memory_mb,
            ask_to_sleep=partial(waits.waiter.signal, EVICT),
            ask_to_leave=self.ask_to_leave,
            idle_s=lambda: state.sandbox.idle_s if state.sandbox else 0,
        )
        state.reservation = self._reservation
        usage.exempt_until_s = math.inf  # Until it first reports its state.

    @property
    def has_started(self) -> bool:
        """Whether the program has become ready."""
        return self._reservation.state not in ("queued", "starting")

    async def admit(self) -> None:
        """Exchange the attempt's slot for memory, and return when the program may start. Raises InstanceFull."""
        self._residents.reserve(self._state.held.id, self._reservation)
        self._waits.update_slot()
        self._reporter.send()
        await self._residents.wait_for_start(self._reservation)
        self._reporter.send()

    def set_state(self, resident_state: str) -> None:
        """Record the resident's new state, such as "idle" or "busy", and report it to the task's owner."""
        self._residents.set_state(self._reservation, resident_state)
        warm_s = self._clock.monotonic() + WARM_UP_S
        self._usage.exempt_until_s = min(self._usage.exempt_until_s, warm_s)
        self._reporter.send()
        if resident_state == "busy":
            assignment = self._state.assignment
            self._reservation.turn_calls = TurnCalls(assignment.task_id, assignment.attempt)
        elif resident_state == "idle":
            self._store_model_usage()

    def ask_to_leave(self) -> None:
        """Make a started program save its checkpoint and stop."""
        self._waits.waiter.signal(LEAVE)
        self.set_state("stopping")  # The handler may be busy, and no more turns must come here.

    def on_wait(self) -> None:
        """Store the model usage and reset the log limit when the handler waits.

        Other tasks do this at a commit, but a resident never commits.
        """
        self._store_model_usage()
        if self._link.log_bytes < RESIDENT_LOG_BYTES_MAX:
            self._log.lines.renew()

    def release_memory(self) -> None:
        """End the resident's processes, and free its memory once they are gone."""
        release = partial(self._residents.release, self._state.held.id)
        stopping = self._state.sandbox.end() if self._state.sandbox else None
        if stopping and not stopping.done():
            stopping.add_done_callback(lambda _: release())
        else:
            release()

    def _store_model_usage(self) -> None:
        if self._quotas.tokens_charged != self._stored_tokens:
            self._stored_tokens = self._quotas.tokens_charged
            number = self._link.write(with_model_usage(AttemptWrite(), self._quotas))
            self._link.until_stored(number).cancel()  # Nothing waits for it, but a revoked attempt must raise.
