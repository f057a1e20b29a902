"""Tell a task's owner what its attempt is doing.

Invariant: each report is complete and replaces the one before it, so a new owner needs only the latest.
"""

from __future__ import annotations

import time

from coordinator.api.v1.dispatch_pb2 import AttemptReport
from coordinator.api.v1.task_pb2 import WakeCondition
from worker_agent.tasks.executor.attempt.state import AttemptState, Services

PROGRESS_REPORT_S = 5.0
"""Progress is reported at most this often, so a short task sends no report."""
PLAUSIBLE_AGE_S_MAX = 1e9
"""The maximum age of a start time reported by a handler process. An older one could overflow, and is ignored."""


class Reporter:
    """Keeps the `AttemptReport` of one attempt."""

    def __init__(self, state: AttemptState, services: Services) -> None:
        self._state = state
        self._holder = services.holder
        self._clock = services.clock
        self._report = AttemptReport()
        self._provider_wait_since_ms = 0
        self._progress_due_s = services.clock.monotonic() + PROGRESS_REPORT_S

    def send(self) -> None:
        """Send the report as it is now."""
        state = self._state
        if state.has_ended:
            return
        if state.process:
            self._report.app_version = state.process.app_version
        if state.reservation:
            self._report.resident.state = state.reservation.state
            self._report.resident.memory_bytes = state.sandbox.memory_bytes if state.sandbox else 0
        self._holder.report(state.held, self._report)

    def note_start(self, started_s: float, *, is_running: bool) -> None:
        """Record when the handler was called. `started_s` is on the host's monotonic clock."""
        age_s = time.monotonic() - started_s
        if not 0 <= age_s < PLAUSIBLE_AGE_S_MAX:
            return
        self._report.started_unix_ms = self._clock.wall_ms() - round(1000 * age_s)
        if is_running:  # Otherwise the report is about to be sent with the result.
            self.send()

    def note_progress(self) -> None:
        """Show the owner that the handler does not hang, at most once per `PROGRESS_REPORT_S`."""
        now_s = self._clock.monotonic()
        if now_s >= self._progress_due_s:
            self._progress_due_s = now_s + PROGRESS_REPORT_S
            self._report.progressed_unix_ms = self._clock.wall_ms()
            self.send()

    def send_replayed(self) -> None:
        """Report that a task that was paused for a replay mismatch has now replayed its whole journal."""
        self._report.has_replayed = True
        self.send()

    def note_idleness(self, *, is_idle: bool) -> None:
        """Record that the handler has just become idle, or has just resumed. Call `send_wait` next."""
        report = self._report
        now_ms = self._clock.wall_ms()
        report.progressed_unix_ms = now_ms
        if report.idle_since_unix_ms:
            report.idle_ms += now_ms - report.idle_since_unix_ms
        report.idle_since_unix_ms = now_ms if is_idle else 0

    def send_provider_fault(self, fault: str) -> None:
        """Report why a model call waits for its provider, or with "" that none does."""
        report = self._report
        now_ms = self._clock.wall_ms()
        if report.provider_fault:
            report.provider_wait_ms += now_ms - self._provider_wait_since_ms
        self._provider_wait_since_ms = now_ms
        report.progressed_unix_ms = now_ms
        report.provider_fault = fault
        self.send()

    def send_held_back(self, is_held_back: bool) -> None:
        """Report whether a model call waits for its user's other calls, if that has changed."""
        if is_held_back != self._report.is_held_back:
            self._report.is_held_back = is_held_back
            self.send()

    def send_wait(self, wait: WakeCondition | None) -> None:
        """Report what the handler waits for."""
        self._report.ClearField("wait")
        if wait:
            self._report.wait.CopyFrom(wait)
        self.send()
