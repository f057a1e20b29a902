"""Decide how soon a dispatcher must hear of a change of load that its own tasks did not cause. Pure.

If each start and end were sent to every dispatcher, a task's frames would grow with the number of shard workers. No
task waits for this news: a dispatcher that finds no slot announces its demand, and is answered at once.
"""

from __future__ import annotations

import enum

from coordinator.api.v1.dispatch_pb2 import PoolLoad

MINOR_TASKS_MAX = 2
"""The largest change of load, in tasks, that is minor and so need not be sent to dispatchers promptly.

The default balancer treats instances that differ by this many tasks as equal.
"""
MINOR_SHARE = 0.05
"""The fraction of a pool's slots that a change of load must stay below to be minor, since small pools fill fast."""
MINOR_S = 10.0
"""How long a minor change of load may go unreported to a dispatcher. Most turns have ended by then."""


class Urgency(enum.Enum):
    """How soon a load is sent, unless another frame carries it earlier."""

    NOW = enum.auto()
    IN_TURN = enum.auto()
    """Send to one dispatcher per `Holder.check`, starting with the one whose copy has been stale longest."""
    NOT_YET = enum.auto()


def urgency_of(load: PoolLoad, *, sent: PoolLoad, slots: int, outdated_s: float) -> Urgency:
    """Return how soon to send `load` to a dispatcher whose last update, `sent`, has been stale for `outdated_s`."""
    # A task that is sent to a full instance is declined, which costs its owner two commits.
    if _open_slots(load) != _open_slots(sent) or load.allotted != sent.allotted:
        return Urgency.NOW
    if outdated_s >= MINOR_S or not load.busy:  # An idle instance can then stop checking.
        return Urgency.IN_TURN
    change = max(abs(load.busy - sent.busy), abs(load.free - sent.free))
    is_minor = change <= MINOR_TASKS_MAX and change < MINOR_SHARE * slots
    return Urgency.NOT_YET if is_minor or not load.unreserved else Urgency.IN_TURN


def _open_slots(load: PoolLoad) -> tuple[bool, bool, bool]:
    """Return whether there is a slot for P0, for a user's first task, and for an additional one."""
    return load.free > 0, load.unreserved > 0, load.unreserved > load.kept
