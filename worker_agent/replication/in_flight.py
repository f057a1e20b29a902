"""Writes of a primary between their record and their answer: bounded, and each settled once. See primary.py."""

from __future__ import annotations

from collections import deque

from coordinator.model.errors import CoordinatorError, OutcomeUnknown
from worker_agent.replication.core import Core
from worker_agent.replication.interface import Settle

IN_FLIGHT_RECORDS_MAX = 4_096
IN_FLIGHT_BYTES_MAX = 16 << 20
"""More are refused with Overloaded."""


class InFlight:
    """Tokens of writes that wait, in the order of their records."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: deque[tuple[int, int, int]] = deque()
        """(sequence, token, bytes)."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_full(self) -> bool:
        """True when no more may be taken."""
        return len(self._waiting) >= IN_FLIGHT_RECORDS_MAX or self._bytes >= IN_FLIGHT_BYTES_MAX

    def add(self, sequence: int, token: int, size: int) -> None:
        """A write has its record."""
        self._waiting.append((sequence, token, size))
        self._bytes += size

    def settle(self, token: int, *, sequence: int = 0, error: CoordinatorError | None = None) -> None:
        """Answers whoever waits, for a write or for anything else."""
        self._core.actions.append(Settle(token, sequence, error))

    def applied(self, up_to: int) -> None:
        """Everything up to there is committed and applied."""
        while self._waiting and self._waiting[0][0] <= up_to:
            sequence, token, size = self._waiting.popleft()
            self._bytes -= size
            self.settle(token, sequence=sequence)

    def refuse_behind(self, sequence: int, error: CoordinatorError) -> None:
        """Refuses definitely what comes behind a record."""
        while self._waiting and self._waiting[-1][0] > sequence:
            _, token, size = self._waiting.pop()
            self._bytes -= size
            self.settle(token, error=error)

    def doubt(self, why: str) -> None:
        """Settles all as unknown."""
        while self._waiting:
            self.settle(self._waiting.popleft()[1], error=OutcomeUnknown(f"{why}; the write may be applied"))
        self._bytes = 0

    def validate(self) -> None:
        """Raises AssertionError when an invariant is broken."""
        assert self._bytes == sum(size for _, _, size in self._waiting), "bytes in flight are counted"
