"""The entries that an attempt adds to its task's journal for people: log lines, model calls, failures and inputs.

Invariant: these entries never fail a task. What does not fit is dropped.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import asdict

from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.runtime.heap import weakly
from worker_agent.common.protocol import requests
from worker_agent.tasks.executor.attempt.log_limit import LineLimiter
from worker_agent.tasks.executor.attempt.state import AttemptState, Services
from worker_agent.tasks.executor.owners.link import OwnerLink

RESIDENT_LOG_BYTES_MAX = 16 << 20
"""The journal size at which a resident's log limit is no longer reset, so that only its last lines are added.

At twice this size, all lines are dropped. A larger journal would use up tasks.user_bytes_max, and the user's turns
would be refused.
"""


class AttemptLog:
    """Writes to the journal, and to the terminal of `clusterctl dev` if there is one."""

    def __init__(self, state: AttemptState, services: Services, link: OwnerLink) -> None:
        self._state = state
        self._terminal = services.terminal
        self._history_bytes_max = services.settings.history_bytes_max
        self._link = link
        self.lines = LineLimiter(weakly(self._store_line))

    def write(self, unix_ms: int, text: str) -> None:
        """Add a line to the task's log, and print it in the `clusterctl dev` terminal if there is one."""
        self.lines.write(unix_ms, text)
        if self._terminal:
            self._terminal.show(self._state.assignment, text)

    def add_record(self, entry: JournalEntry) -> None:
        """Record a model call or the attempt's inputs, if there is room."""
        reservation = self._state.reservation
        if reservation and reservation.turn_calls and entry.kind == "call":
            reservation.turn_calls.add(entry)
        self._add_all_or_none([entry])

    def add_failures(self, report: Sequence[requests.JournalEntry]) -> None:
        """Record a handler's failure report, if there is room for all of it. A replay would act on a part."""
        self._add_all_or_none([JournalEntry(**asdict(each)) for each in report])

    def _add_all_or_none(self, entries: Sequence[JournalEntry]) -> None:
        """Add entries unless the journal is half full. The steps need the rest."""
        bytes_max = self._history_bytes_max // 2
        if self._state.reservation:
            bytes_max = min(bytes_max, RESIDENT_LOG_BYTES_MAX // 2)  # The rest is for its log.
        size_bytes = sum(each.ByteSize() for each in entries)
        if not self._state.has_ended and self._link.log_bytes + size_bytes <= bytes_max:
            for entry in entries:
                self._link.note(entry)

    def show_end(self, how: str, reason: str) -> None:
        """Show in the terminal why the attempt has ended. `how` is a word such as "failed"."""
        if self._terminal:
            assignment = self._state.assignment
            self._terminal.show(assignment, f"task {assignment.task_id}, attempt {assignment.attempt} {how}: {reason}")

    def _store_line(self, unix_ms: int, text: str) -> None:
        if self._state.has_ended:
            return
        if self._state.reservation and self._link.log_bytes > 2 * RESIDENT_LOG_BYTES_MAX:
            return
        self._link.note(JournalEntry(kind="line", value=text, started_unix_ms=unix_ms))
