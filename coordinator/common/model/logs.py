"""Shared types and limits for logs: state keys that hold a growing sequence of entries."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.model.errors import InvalidRequest

LOG_MARKER = b"\xff\x00fleet-coordinator/log\x00\xff"
"""The value that a scan shows for a log. It cannot be stored with a put."""
PAGE_ENTRIES_MAX = 1_000
WRITE_ENTRIES_MAX = 10_000
WRITE_LOGS_MAX = 100
"""One write appends to or trims at most this many logs."""
POSITION_MAX = (1 << 47) - 1


@dataclass(frozen=True)
class LogPage[T]:
    """Consecutive entries of a log. Positions start at 0, and a trim does not change them."""

    values: list[T]
    start: int
    """The position of the first value."""

    @property
    def end(self) -> int:
        """The position after the last value, where the next page starts."""
        return self.start + len(self.values)


def check_count(what: str, number: int, minimum: int = 0) -> int:
    """Return a position or a number of entries, capped where no log reaches. Raises InvalidRequest."""
    if isinstance(number, bool) or not isinstance(number, int) or number < minimum:
        raise InvalidRequest(f"{what} must be a whole number of at least {minimum}, got {number!r:.40}")
    return min(number, POSITION_MAX)


def check_trim(keep: int | None, before: int | None) -> tuple[int | None, int]:
    """Return the arguments of a trim, with 0 for no `before`. Raises InvalidRequest unless exactly one is valid."""
    if (keep is None) == (before is None):
        raise InvalidRequest("a trim needs exactly one of keep (a number of entries) and before (a position)")
    return None if keep is None else check_count("keep", keep), 0 if before is None else check_count("before", before)


def holds_log(key: str) -> InvalidRequest:
    """Return the error for a get or a put of a log."""
    return InvalidRequest(f"state key {key!r} holds a log, not a value; use tail and append, or delete it first")


def holds_value(key: str) -> InvalidRequest:
    """Return the error for a log operation on a value."""
    return InvalidRequest(f"state key {key!r} holds a value, not a log; use get and put, or delete it first")
