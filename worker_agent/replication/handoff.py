"""How the role of a primary goes from one worker to another within milliseconds: from hand to hand. Pure.

DESIGN.md has the masters decide on a cutover between the old primary's last write and the new one's first. That put a
commit, an assignment, a file and two syncs into the pause that clients see. So they decide before it: a shard with a
`handoff_to` keeps the next epoch for that worker. The old primary stops, and its last word in epoch E makes the other
one
primary in E + 1; the masters' cutover puts on record, in the same epoch, what has happened already.

Nothing else ever gets E + 1: every other change of such a shard leaves that epoch out (`Draft.next_epoch`). Whoever
is appointed by one finds the successor like any primary that was replaced: every replica of E + 1 was needed for all
that it acknowledged, and a lease that it was granted is waited out.

The word names who is in sync, and says that each of them has the whole log on disk; nobody was primary since. So
the successor has nothing to ask, not even its own assignment, which may be one epoch late, and serves at once. It is
told none of that where the old primary stopped with writes on their way: then the masters' cutover decides, and the
successor asks everybody where he stands.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from coordinator.api.v1 import replication_pb2
from coordinator.model import Monotonic
from worker_agent.replication.interface import ReplicaRole, ShardView


@dataclass(frozen=True, slots=True)
class Cession:
    """A primary's word that it has stopped for good in `epoch`, for the worker that it spoke to."""

    epoch: int
    last: int
    """Sequence of its last record."""
    last_epoch: int
    """Epoch of that record."""
    holders: tuple[str, ...]
    """All in-sync workers, where each has its whole log on disk; so all of that is committed. Else none."""
    successor: str
    """Who is primary from now on; empty when the masters decide."""
    leases: Mapping[str, Monotonic]
    """What the old primary has lent to the successor: until when, by the successor's clock (ceding.py)."""

    def view_of_successor(self, view: ShardView) -> ShardView:
        """What the masters' cutover will make of the successor's view, which may be older than the word."""
        return replace(
            view, epoch=self.epoch + 1, role=ReplicaRole.PRIMARY, primary=self.successor, in_sync=self.holders,
            joining=(), handoff_to="",
        )  # fmt: skip


def cession_of(epoch: int, ceded: replication_pb2.Ceded) -> Cession:
    """The word as it came in."""
    leases = {node_id: Monotonic(until_us / 1e6) for node_id, until_us in ceded.lease_until_us.items()}
    return Cession(epoch, ceded.last_sequence, ceded.last_epoch, tuple(ceded.holders), ceded.successor, leases)
