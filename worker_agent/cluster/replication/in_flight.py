"""Track a primary's in-flight writes. Their number is bounded, and each is settled exactly once."""

from __future__ import annotations

from collections import deque

from coordinator.common.model.errors import CoordinatorError, OutcomeUnknown
from worker_agent.cluster.replication.core import Core
from worker_agent.cluster.replication.interface import Settle

IN_FLIGHT_RECORDS_MAX = 4_096
IN_FLIGHT_BYTES_MAX = 16 << 20
"""Limits on the number and total size of one shard's in-flight writes. Further writes fail with Overloaded."""


class InFlight:
    """The writes that a primary has accepted but not yet answered, in log order, identified by their Submit tokens."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: deque[tuple[int, int, int]] = deque()
        """The (sequence number, Submit token, size in bytes) of each pending write, in log order."""
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_full(self) -> bool:
        """Whether new writes must be rejected."""
        return len(self._waiting) >= IN_FLIGHT_RECORDS_MAX or self._bytes >= IN_FLIGHT_BYTES_MAX

    def add(self, sequence: int, token: int, size: int) -> None:
        """Track a write that was appended to the log."""
        self._waiting.append((sequence, token, size))
        self._bytes += size

    def settle(self, token: int, *, sequence: int = 0, error: CoordinatorError | None = None) -> None:
        """Emit the result of a write or barrier."""
        self._core.actions.append(Settle(token, sequence, error))

    def applied(self, up_to: int) -> None:
        """Complete the writes up to `up_to`, which are committed and applied."""
        while self._waiting and self._waiting[0][0] <= up_to:
            sequence, token, size = self._waiting.popleft()
            self._bytes -= size
            self.settle(token, sequence=sequence)

    def reject_after(self, sequence: int, error: CoordinatorError) -> None:
        """Fail the writes after `sequence` with a definite error, which means that they will never be applied."""
        while self._waiting and self._waiting[-1][0] > sequence:
            _, token, size = self._waiting.pop()
            self._bytes -= size
            self.settle(token, error=error)

    def fail_as_unknown(self, why: str) -> None:
        """Fail all pending writes with OutcomeUnknown."""
        while self._waiting:
            self.settle(self._waiting.popleft()[1], error=OutcomeUnknown(f"{why}; the write may be applied"))
        self._bytes = 0

    def validate(self) -> None:
        """Assert the invariants."""
        assert self._bytes == sum(size for _, _, size in self._waiting), "in-flight byte count is wrong"
