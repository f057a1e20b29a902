"""Count the scrub's rounds and the corrupt copies, for the metrics."""

from __future__ import annotations

from dataclasses import dataclass, field

from coordinator.common.model import Monotonic


@dataclass(slots=True)
class ScrubStats:
    """Scrub and corruption counters for all shards since startup."""

    rounds: int = 0
    round_ended_at: Monotonic | None = None
    bytes: int = 0
    """Bytes of rows and log records checked."""
    found: int = 0
    """Copies found corrupt, by the scrub or by any other read."""
    repaired: int = 0
    """Corrupt copies that were repaired."""
    corrupt: set[int] = field(default_factory=set)
    """IDs of the shards whose local copies await repair."""

    def record_corrupt(self, shard_id: int) -> None:
        """Record that a shard's copy is corrupt."""
        if shard_id not in self.corrupt:
            self.found += 1
            self.corrupt.add(shard_id)

    def record_intact(self, shard_id: int) -> None:
        """Record that a shard's copy is complete and has no known corruption."""
        if shard_id in self.corrupt:
            self.repaired += 1
            self.corrupt.remove(shard_id)
