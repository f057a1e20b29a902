"""Temporarily exclude workers and shards after failed copies. This is soft state shared by the leader's controllers.

A worker with a hung disk still sends heartbeats, so the ring would keep choosing it. After a copy to it stalls, it is
excluded as a target for one second. Each further stall doubles that, up to `BACKOFF_S_MAX`. Meanwhile the shard goes to
another worker or waits. A worker restart or a leader change clears the exclusion. The workers that connectivity.py
avoids during a network partition are excluded too.

A worker that reported an unwritable disk is a last resort for repairs for `AVOID_S`. It may have stopped
reporting the problem only because it no longer holds any shards.

If the primary cannot read the data, because its last copy is corrupt or lost, no other target would do better. The
shard is then excluded instead of the target.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.common.model import Monotonic

AVOID_S = 60.0
BACKOFF_S_MIN, BACKOFF_S_MAX = 1.0, 8.0


class FailedCopies:
    """The workers and shards that placement avoids after a failed shard copy, and until when it avoids each."""

    def __init__(self, cut_off: Callable[[Monotonic], frozenset[str]] = lambda _: frozenset()) -> None:
        self._cut_off = cut_off
        self._backoffs: dict[str, tuple[Monotonic, float]] = {}
        """When each worker's last exclusion ended or ends, and its length."""
        self._until: dict[str, Monotonic] = {}
        self._unwritable_until: dict[str, Monotonic] = {}
        self._shards_until: dict[int, Monotonic] = {}

    def note(self, now: Monotonic, node_id: str) -> None:
        """Record that a copy to the worker stalled."""
        ended_at, backoff_s = self._backoffs.get(node_id, (now, 0.0))
        if now >= ended_at:  # Otherwise this is another copy in the same stall.
            backoff_s = min(2 * backoff_s, BACKOFF_S_MAX) if backoff_s and now < ended_at + AVOID_S else BACKOFF_S_MIN
        self._until[node_id] = Monotonic(now + backoff_s)
        self._backoffs[node_id] = self._until[node_id], backoff_s

    def note_unwritable(self, now: Monotonic, node_id: str) -> None:
        """Record that the worker's disk is unwritable."""
        self._unwritable_until[node_id] = Monotonic(now + AVOID_S)

    def note_unreadable(self, now: Monotonic, shard_id: int) -> None:
        """Record that a copy failed because the primary cannot read the shard."""
        self._shards_until[shard_id] = Monotonic(now + AVOID_S)

    def forget(self, node_id: str) -> None:
        """Clear the exclusions of a worker that restarted or was removed."""
        self._until.pop(node_id, None)
        self._backoffs.pop(node_id, None)
        self._unwritable_until.pop(node_id, None)

    def note_new_source(self, shard_id: int) -> None:
        """Allow copies of a shard again, because they are now read from another store."""
        self._shards_until.pop(shard_id, None)

    def avoided(self, now: Monotonic) -> frozenset[str]:
        """Return the workers that must not receive copies."""
        self._until = {node_id: until for node_id, until in self._until.items() if now < until}
        return self._cut_off(now).union(self._until)

    def unwritable(self, now: Monotonic) -> frozenset[str]:
        """Return the workers whose disks were recently unwritable."""
        self._unwritable_until = {node_id: until for node_id, until in self._unwritable_until.items() if now < until}
        return frozenset(self._unwritable_until)

    def unreadable(self, now: Monotonic) -> frozenset[int]:
        """Return the shards that must not be copied."""
        self._shards_until = {shard_id: until for shard_id, until in self._shards_until.items() if now < until}
        return frozenset(self._shards_until)

    def next_end(self) -> Monotonic | None:
        """Return when the earliest exclusion expires."""
        ends = (*self._until.values(), *self._unwritable_until.values(), *self._shards_until.values())
        return min(ends, default=None)
