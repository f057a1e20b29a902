"""What the parts of an attempt share: the instance's services, and how far the attempt has come.

Invariant: an attempt only moves forward. Once `process`, `stopped` or `has_ended` is set, it keeps its value.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model import Clock
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.common.protocol.requests import Wait
from worker_agent.common.sandbox.service import Sandboxes
from worker_agent.tasks.executor.attempt.blobs import BlobRouter
from worker_agent.tasks.executor.attempt.sandbox import AttemptSandbox
from worker_agent.tasks.executor.cache_versions import Versions
from worker_agent.tasks.executor.capacity import Capacity
from worker_agent.tasks.executor.failures import FailureLog
from worker_agent.tasks.executor.owners.holder import Held, Holder
from worker_agent.tasks.executor.processes.process import AttemptProcess
from worker_agent.tasks.executor.residents import MemoryReservation, Residents
from worker_agent.tasks.executor.terminal import Terminal
from worker_agent.tasks.executor.waiting import in_memory_s
from worker_agent.tasks.quotas.attempt import Ledger


class Processes(Protocol):
    """The part of `Supervisor` that an attempt uses."""

    async def pick(self, pool: str, *, is_urgent: bool) -> AttemptProcess: ...

    async def pick_isolated(self, user: str) -> AttemptProcess: ...

    async def pick_for_group(self, group_id: str) -> AttemptProcess: ...


@dataclass(frozen=True, kw_only=True)
class Services:
    """What all attempts of an instance share. `AppTester` implements the protocols among these in memory."""

    holder: Holder
    clock: Clock
    supervisor: Processes
    router: BlobRouter
    cache: Versions
    settings: TaskSettings
    quotas: Ledger
    sandboxes: Sandboxes
    residents: Residents
    recorded: RecordedMetrics
    terminal: Terminal | None = None
    failures: FailureLog | None = None
    """Logs failed attempts in the worker's log; None if a terminal or a test displays them instead."""
    capacity: Capacity | None = None
    """The instance's limits on memory and sandboxes; None if there are no limits."""
    in_memory_s: Callable[[Wait, int, int], float] = in_memory_s
    last_failed_tasks: set[str] = field(default_factory=set)
    """The handlers whose latest attempt has failed."""
    idle_attempts: set[Held] = field(default_factory=set)
    """The attempts that wait in memory. The more there are, the sooner the next one is suspended."""


class AttemptState:
    """The facts that several parts of one attempt read. `ExecutorAttempt` sets them, except where a field says so."""

    def __init__(self, held: Held) -> None:
        self.held = held
        self.assignment = held.assignment
        self.grant = held.assignment.grant
        """The current signed grant, which the owner renews. Send it with every other request made for the task."""
        self.reservation: MemoryReservation | None = None
        """The memory that a resident holds instead of a slot; None for other tasks. Set by `ResidentAttempt`."""
        self.process: AttemptProcess | None = None
        """Where the handler runs, once it has been called."""
        self.sandbox: AttemptSandbox | None = None
        """The attempt's sandbox; None until `RequestServer` gets the handler's first sandbox request."""
        self.stopped: AttemptResult | None = None
        """The result to report if the executor has stopped the handler. The first reason to stop wins."""
        self.has_ended = False
        """Whether the result is decided. From then on, nothing but that result is sent to the owner."""
