"""The leader's estimate of each worker's free launch slots.

Each heartbeat reports the count. Between heartbeats, an assignment takes a slot, a finished attempt (even an abandoned
one) frees a slot, and a decline sets the count to zero. The estimate only reduces declines: the worker enforces its own
limit, and the next heartbeat corrects any drift.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

SLOTS_ASSUMED = 32
"""Number of free launch slots that a worker is assumed to have until the first heartbeat of its session.

It equals the default `launches_max`. With more, the worker might have to decline a flood of launches.
"""


class WorkerSlots:
    """Estimated free slots by worker id."""

    def __init__(self) -> None:
        self._free: dict[str, int] = {}

    def has_free(self, node_id: str) -> bool:
        """Return whether the worker is expected to accept a launch."""
        return self._free.get(node_id, SLOTS_ASSUMED) > 0

    def choose(self, workers: Iterable[str], avoid: str = "") -> str:
        """Return the first worker with a free slot, or "". Use `avoid` only as a last resort."""
        free = [worker for worker in workers if self.has_free(worker)]
        return next((worker for worker in free if worker != avoid), avoid if avoid in free else "")

    def put(self, node_id: str, free: int) -> None:
        """Set a worker's number of free launch slots, from a heartbeat or a declined launch."""
        self._free[node_id] = max(0, free)

    def forget(self, node_id: str) -> None:
        """Reset the estimate when a worker opens a new session."""
        self._free.pop(node_id, None)

    def keep(self, node_ids: Container[str]) -> None:
        """Drop the estimates of all workers not in `node_ids`."""
        self._free = {node_id: free for node_id, free in self._free.items() if node_id in node_ids}

    def take(self, node_id: str) -> None:
        """Reserve a slot. Do nothing if `node_id` is empty."""
        if node_id:
            self._add(node_id, -1)

    def release(self, node_id: str) -> None:
        """Free a slot after an attempt ends."""
        self._add(node_id, 1)

    def _add(self, node_id: str, count: int) -> None:
        self._free[node_id] = max(0, self._free.get(node_id, SLOTS_ASSUMED) + count)
