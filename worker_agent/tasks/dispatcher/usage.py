"""The limits that all dispatchers share, and how much of them one or several dispatchers use. Pure.

Invariant: every value is a sum. The leader adds them up by name, without knowing what they mean; see
coordinator/fleet/tasks/usage.py. Only this module knows the names.
"""

from __future__ import annotations

from collections.abc import Mapping


def queue_size(pool: str, queue: str) -> str:
    """Return the usage key for the number of tasks that count towards a queue's size limit."""
    return f"queue {pool} {queue}"


def ready_items(stage: str) -> str:
    """Return the usage key for the number of items that wait for a slot in a pipeline stage."""
    return f"ready {stage}"


def waiting_users(pool: str, priority: int) -> str:
    """Return the usage key for the total weight of the users who have ready tasks in a class."""
    return f"users {pool} {priority}"


def failures(pool: str, instance_id: str) -> str:
    """Return the usage key for the number of an instance's recent failures."""
    return f"failures {pool} {instance_id}"


def slots_in_outage(pool: str) -> str:
    """Return the usage key for the number of running tasks that are retrying a provider during an outage."""
    return f"retries {pool}"


def background_dispatchers(pool: str) -> str:
    """Return the usage key for the number of dispatchers that have ready background tasks."""
    return f"background {pool}"


class OtherDispatchers:
    """The other dispatchers' total use of the shared limits. While the masters are down, the last totals apply."""

    def __init__(self) -> None:
        self.sums: Mapping[str, float] = {}

    def use(self, name: str) -> float:
        """Return the other dispatchers' total for a usage key, such as one from `queue_size`, or 0 if there is none."""
        return self.sums.get(name, 0)
