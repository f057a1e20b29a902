"""Copies that came to nothing lately, and whose fault it was: soft state of one leader, shared by its controllers.

A worker whose disk hangs still sends its heartbeats, and the ring would choose it for the next copy too. So for
`AVOID_S` after a copy to it was given up it gets none: who else can take it does, and otherwise the shard waits. Then
it may show what it is worth. A new process of the worker begins with a clean slate, and so does a new leader.

A worker that said that its disk takes no writes is shunned for as long: a repair goes to it only where nobody else can
take the copy. It may say so no more, just because it holds no shard any more.

Where the primary cannot read what it is to send (a damaged row of a last copy, or all of a lost one) no other target
would fare better, and the target is as good as any for other shards: then the shard gets no copy for as long.
"""

from __future__ import annotations

from coordinator.model import Monotonic

AVOID_S = 60.0


class Stalls:
    """The book of one leader."""

    def __init__(self) -> None:
        self._until: dict[str, Monotonic] = {}
        self._shunned_until: dict[str, Monotonic] = {}
        self._shards_until: dict[int, Monotonic] = {}

    def note(self, now: Monotonic, node_id: str) -> None:
        """A copy to the worker was given up."""
        self._until[node_id] = Monotonic(now + AVOID_S)

    def note_unwritable(self, now: Monotonic, node_id: str) -> None:
        """The worker's disk takes no writes."""
        self._shunned_until[node_id] = Monotonic(now + AVOID_S)

    def note_unreadable(self, now: Monotonic, shard_id: int) -> None:
        """A copy of the shard was given up because its primary cannot read it."""
        self._shards_until[shard_id] = Monotonic(now + AVOID_S)

    def forget(self, node_id: str) -> None:
        """It is another process now, or gone."""
        self._until.pop(node_id, None)
        self._shunned_until.pop(node_id, None)

    def note_recovered(self, shard_id: int) -> None:
        """Allow copies of a shard again, because it has a new store."""
        self._shards_until.pop(shard_id, None)

    def avoided(self, now: Monotonic) -> frozenset[str]:
        """Workers that get no copy now."""
        self._until = {node_id: until for node_id, until in self._until.items() if now < until}
        return frozenset(self._until)

    def shunned(self, now: Monotonic) -> frozenset[str]:
        """Workers whose disks took no writes lately."""
        self._shunned_until = {node_id: until for node_id, until in self._shunned_until.items() if now < until}
        return frozenset(self._shunned_until)

    def unreadable(self, now: Monotonic) -> frozenset[int]:
        """Shards of which no copy is made now."""
        self._shards_until = {shard_id: until for shard_id, until in self._shards_until.items() if now < until}
        return frozenset(self._shards_until)

    def next_end(self) -> Monotonic | None:
        """When the first of them all may get one again."""
        ends = (*self._until.values(), *self._shunned_until.values(), *self._shards_until.values())
        return min(ends, default=None)
