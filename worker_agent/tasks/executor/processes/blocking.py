"""Decide what becomes of the attempts in a process whose event loop is blocked. Pure.

    blocked for   what happens
    1 s           The process gets no new attempts. They go to another one, or wait.
    2 s           It is asked which attempts hold its loop. If its group has no other, the instance is degraded.
    10 s          It is replaced. If that would leave others waiting in it, it is killed. Many threads get longer.

Invariant: such a kill costs a task none of its attempts, unless it was isolated already. A holder runs again alone,
where it may block until its timeout. Each kill isolates a task or divides a crash group, so the kills come to an end.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult

NAMES_MAX = 3


class Occupant(Protocol):
    """An attempt in a process."""

    name: str
    user: str
    is_isolated: bool

    @property
    def is_resident(self) -> bool: ...


def has_bystanders(attempts: Collection[Occupant], holders: Collection[Occupant]) -> bool:
    """Return whether a blocked process may be delaying an attempt that did not block it.

    `holders` are the attempts whose code was found blocking the event loop.
    """
    # A turn always runs beside its user's resident, so a kill could not part the two.
    turn_users = {attempt.user for attempt in attempts if not attempt.is_resident}
    separable = [attempt for attempt in attempts if not (attempt.is_resident and attempt.user in turn_users)]
    if len(separable) > 1:
        return True
    return any(attempt not in holders and not attempt.is_isolated for attempt in separable)


def describe_block(attempts: Collection[Occupant], holders: Collection[Occupant]) -> str:
    """Say what has blocked the loop. Anybody may see this, so it names no user and no task id."""
    names = sorted({attempt.name for attempt in holders or attempts})
    listed = ", ".join(names[:NAMES_MAX])
    if len(names) > NAMES_MAX:
        listed += f" and {len(names) - NAMES_MAX} more"
    if holders:
        return f"task {listed} blocked the event loop"
    if attempts:
        return f"the event loop was blocked while running {listed}"
    return "code outside any task blocked the event loop"


def result_of_block(crash: AttemptResult, attempt: Occupant, holders: Collection[Occupant]) -> AttemptResult:
    """Return the result of an attempt whose blocked process was killed, given what it would be after a crash."""
    if attempt.is_resident:  # Its program has had no orderly stop.
        return crash
    # Another task of a holder's name may block next. A crash group keeps it out of the shared process.
    is_suspect = not holders or any(holder.name == attempt.name for holder in holders)
    if not is_suspect:
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_RELEASED, error=crash.error)
    stays_in_group = attempt not in holders and crash.HasField("crash_group")
    if stays_in_group or attempt.is_isolated:
        return crash
    alone = AttemptResult(outcome=crash.outcome, error=crash.error)
    alone.crash_group.size = 1
    return alone
