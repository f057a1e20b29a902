"""Remember where to redirect requests for shards that this worker no longer hosts. No I/O.

Invariant: ranges never overlap, so there are at most as many entries as shards. The most recently dropped shard wins:
if a child moved after a split, only the child's entry has its new location.
"""

from __future__ import annotations

from worker_agent.cluster.state.interface import Elsewhere


class Redirects:
    """The last known locations of dropped shards, by hash range."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[int, int, Elsewhere]] = {}

    def add(self, lo: int, hi: int, elsewhere: Elsewhere) -> None:
        """Record a dropped shard with the hash range [lo, hi)."""
        for shard_id in [
            id for id, (other_lo, other_hi, _) in self._entries.items() if other_lo < hi and lo < other_hi
        ]:
            del self._entries[shard_id]
        self._entries[elsewhere.shard_id] = (lo, hi, elsewhere)

    def remove(self, shard_id: int) -> None:
        """Forget a shard that is hosted here again."""
        self._entries.pop(shard_id, None)

    def locate(self, key_hash: int) -> Elsewhere:
        """Return the last known location of the shard that contains the hash."""
        for lo, hi, elsewhere in self._entries.values():
            if lo <= key_hash < hi:
                return elsewhere
        return Elsewhere()
