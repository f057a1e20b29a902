"""Pass each message about an attempt to the part that handles it, and apply its reports. No I/O.

A report says what the handler is doing now. It replaces the previous one, and is not stored.
"""

from __future__ import annotations

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptMessage, AttemptReport, AttemptResult
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.owner.attempts.leases import Leases
from worker_agent.tasks.owner.attempts.requests import Requests
from worker_agent.tasks.owner.attempts.writes import Writes
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.store.live import OwnerAttempt


class Receiver:
    """Receives the messages of one shard's attempts."""

    def __init__(
        self, dispatcher: Dispatcher, *, residents: Residents, leases: Leases, writes: Writes, requests: Requests
    ) -> None:
        self._dispatcher = dispatcher
        self._residents = residents
        self._leases = leases
        self._writes = writes
        self._requests = requests

    def receive(self, attempt: OwnerAttempt, message: AttemptMessage) -> None:
        """Apply a message from the attempt's instance."""
        if attempt.row.candidates:
            if message.is_unknown and not message.was_accepted:
                self._leases.on_denied(attempt)
                return
            self._leases.end_search(attempt)
        attempt.heard_at_s = attempt.instance.heard_at_s
        match message.WhichOneof("kind"):
            case "write":
                self._writes.receive(attempt, message.write)
            case "request":
                self._requests.receive(attempt, message.request)
            case "report":
                self._on_report(attempt, message.report)
            case "is_declined" if not attempt.received_write:  # One that has written cannot be undone.
                self._leases.withdraw(attempt)
            case "is_unknown":
                self._on_unknown(attempt, was_accepted=message.was_accepted)

    def _on_unknown(self, attempt: OwnerAttempt, *, was_accepted: bool) -> None:
        """End an attempt that its instance does not hold. It counts as lost, unless its assignment never arrived."""
        task = attempt.task
        has_reported_start = task.started_unix_ms >= task.attempts[-1].started_unix_ms
        if was_accepted or attempt.received_write or has_reported_start:
            self._leases.lose(attempt, "no longer holds it")
        else:
            reason = f"instance {attempt.instance.id} did not receive the assignment"
            self._leases.end(attempt, AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=reason))

    def _on_report(self, attempt: OwnerAttempt, report: AttemptReport) -> None:
        task = attempt.task
        now_ms = self._dispatcher.clock.wall_ms()
        was_idle = bool(attempt.report.idle_since_unix_ms)
        if bool(report.idle_since_unix_ms) != was_idle:
            attempt.pool.set_idle(attempt.entry, is_idle=not was_idle)
        has_new_fault = report.provider_fault != attempt.report.provider_fault
        is_newly_held_back = report.is_held_back and not attempt.report.is_held_back
        # Copy the report, because a reference to it would keep the whole received frame in memory.
        attempt.report = AttemptReport.FromString(report.SerializeToString())
        if has_new_fault:
            self._on_provider_fault(attempt, now_ms)
        if is_newly_held_back:
            self._leases.tell_of_obstacle(attempt)
        if attempt.entry.is_resident:
            self._residents.on_report(attempt.entry)
        if report.app_version:
            task.attempts[-1].app_version = report.app_version[:VERSION_CHARS_MAX]
        if report.started_unix_ms and not task.started_unix_ms:
            attempt.pool.on_started(attempt)
            attempt.store_soon()

        line = attempt.entry.line
        if line is None:
            return
        if report.HasField("wait"):
            attempt.has_waited = True
            if len(line.tasks) > 1:
                attempt.ask_to_yield()
        if attempt.has_waited:  # This report may be the one that ends the wait.
            line.held_until_ms = now_ms

    def _on_provider_fault(self, attempt: OwnerAttempt, now_ms: int) -> None:
        """React to a model call that begins or ends a wait for its provider."""
        attempt.pool.request_fill()
        if attempt.entry.line:  # The tasks behind it get their whole time to live once the wait is over.
            attempt.entry.line.held_until_ms = now_ms
        self._leases.tell_of_obstacle(attempt)
