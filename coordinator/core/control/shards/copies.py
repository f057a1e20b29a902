"""Track the copies of shards that workers retain, authorize their deletion, and recover shards from them.

A *copy* here is a store on a worker's disk that is not following a serving primary (`ShardCopy` in the protocol).

Invariants
1. A copy is deleted only while every shard in its key range is fully replicated and serving.
2. A copy that extends past a fork (`model.shard.Fork`) may hold acknowledged writes that the primary lacks. It is set
   aside and reported until an operator recovers from it or discards it. Records that are known not to have been
   acknowledged (`Shard.unacknowledged`) do not count.
3. Recovery is automatic only from an eligible replica (`Shard.eligible`). Anything else needs an operator.

Workers list their copies every few seconds. The lists are soft state, and each one triggers the decisions about that
worker's copies, so a lost message or a new leader only delays them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from coordinator.api.v1 import cluster_pb2, command_pb2, session_pb2
from coordinator.api.v1.types_pb2 import ShardCopy
from coordinator.common.model import HASH_SPACE, Monotonic, NodeState, Shard, WallMs
from coordinator.common.model.codec import fork_from_proto, fork_to_proto
from coordinator.common.model.node import count_copies
from coordinator.common.model.shard import Fork
from coordinator.core.control.interface import (
    Action,
    Applied,
    Event,
    ProposalEnded,
    Reaction,
    ReplicasReported,
    SendToNode,
    SessionOpened,
    StatsReported,
    Tokens,
)
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.reports import LOST, SERVING, Reports
from coordinator.core.machine.moves import precondition
from coordinator.core.machine.state import State

FORKS_PER_COMMAND = 500
"""The maximum length of each list of forks in one RecordForks command. A full list takes about 15 kB."""


class CopyControl:
    """Decides when to delete, set aside or recover from the shard stores that workers retain outside replication."""

    def __init__(
        self,
        state: State,
        reports: Reports,
        tokens: Tokens,
        responsive: Callable[[Monotonic], frozenset[str]],
        replica_wait_s: float,
    ) -> None:
        self._state = state
        self._reports = reports
        self._responsive = responsive
        self._replica_wait_s = replica_wait_s
        self._proposals = Proposals("copies", tokens)
        self._copies: dict[str, tuple[ShardCopy, ...]] = {}
        """By worker id, the retained shard copies that it last reported. They are kept while the worker is down."""
        self._pending_forks: dict[int, Fork] = {}
        self._pending_tails: dict[int, Fork] = {}
        """By shard id, reported values of `Shard.unacknowledged` that have not been proposed yet.

        Each says where a log's unacknowledged records begin. Losing one only causes a needless warning.
        """
        self._waiting_since: dict[int, tuple[int, Monotonic]] = {}
        """By shard: its epoch, and when an eligible replica could first have taken over in that epoch."""
        self._discarded: set[tuple[str, str, int]] = set()
        """(worker, path, shard) for each set-aside copy that an operator gave up. Such paths are never reused."""

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle one event."""
        actions: list[Action] = []
        match event:
            case Applied():
                self._state = event.state
            case ProposalEnded():
                self._proposals.end(now, event)
            case SessionOpened():
                self._copies.pop(event.hello.node.id, None)
            case ReplicasReported():
                for report in event.reports:
                    if report.HasField("fork"):
                        self._note_fork(fork_from_proto(report.fork))
                    if report.HasField("unacknowledged"):
                        self._pending_tails[report.shard_id] = fork_from_proto(report.unacknowledged)
            case StatsReported():
                self._copies[event.node_id] = event.copies
                if event.copies:
                    actions += (*self._review(now, event), *self._elect_eligible(now, event))
            case _:
                pass
        return Reaction((*actions, *self._record_forks(now)), None)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Do nothing: the workers' periodic reports drive this controller."""
        return Reaction((), None)

    # Queries and operator requests

    def health(self, shards: Sequence[Shard]) -> list[cluster_pb2.ShardHealth]:
        """Return the availability and the known spare copies of each shard, newest copy first."""
        found = {
            shard.id: cluster_pb2.ShardHealth(
                shard_id=shard.id, is_lost=self._is_lost(shard), unavailable_reason=self._unavailable_reason(shard)
            )
            for shard in shards
        }
        copies = [copy for node_id in sorted(self._state.nodes) for copy in self._copies.get(node_id, ())]
        for copy in sorted(copies, key=lambda copy: (copy.last_epoch, copy.last_sequence), reverse=True):
            for shard in self._overlapping(copy):
                if shard.id in found and (copy.is_complete or copy.is_set_aside):
                    found[shard.id].copies.append(copy)
                    if self._is_eligible(shard, copy):
                        found[shard.id].eligible_node_id = copy.node_id
        return list(found.values())

    def notable_health(self) -> list[cluster_pb2.ShardHealth]:
        """Return the health of the shards that have a retained copy, or a replica reported as lost or unconfirmed."""
        shard_ids = self._reports.doubtful_shards()
        shard_ids.update(
            shard.id for copies in self._copies.values() for copy in copies for shard in self._overlapping(copy)
        )
        return self.health([shard for shard_id in sorted(shard_ids) if (shard := self._state.shards.get(shard_id))])

    def plan_recovery(self, now: Monotonic, shard: Shard, node_id: str) -> command_pb2.RecoverShard:
        """Return the command that recovers a shard from a worker's newest copy.

        If `node_id` is empty, the command recreates the shard without any data.

        Raises:
            Refused: The shard needs no recovery, a replica may still serve it, or the worker has no usable copy.
        """
        responsive, nodes = self._responsive(now), self._state.nodes
        [health] = self.health([shard])
        usable = [copy for copy in health.copies if copy.node_id == node_id and copy.is_complete]
        if not health.unavailable_reason:
            usable = [copy for copy in usable if copy.is_set_aside]
            if not usable:
                raise precondition(
                    f"shard {shard.id} is served by {shard.primary}; only a set-aside copy can replace a served shard"
                )
        for name in shard.in_sync:
            if name not in responsive and nodes[name].state is not NodeState.DOWN:
                raise precondition(
                    f"worker {name} may still serve shard {shard.id}; retry once it is up or marked down"
                )
        running = sorted(name for name in responsive if name in nodes and nodes[name].is_serving)
        command = command_pb2.RecoverShard(shard_id=shard.id, expected_epoch=shard.epoch, node_id=node_id)
        if not node_id:
            if not (hosts := [name for name in running if not nodes[name].is_stateless]):
                raise precondition("no worker is running that can hold shards; start one first")
            command.node_id = hosts[shard.id % len(hosts)]
            return command
        if node_id not in running:
            raise precondition(f"worker {node_id!r} is not running; see `clusterctl nodes list`")
        command.copies.extend(_covering(shard, usable))
        if not command.copies:
            raise precondition(
                f"worker {node_id} has no complete copy of shard {shard.id}; see `clusterctl shards show {shard.id}`, "
                "or retry in a few seconds if a worker has just restarted"
            )
        command.is_lossless = self._is_eligible(shard, command.copies[0])
        return command

    def discard(self, shard_id: int, copies: Sequence[ShardCopy]) -> list[int]:
        """Record that a shard no longer needs these set-aside copies, and return the other shards that still do.

        A copy from before a split holds the data of several shards. It is deleted only once none of them needs it.
        """
        self._discarded |= {(copy.node_id, copy.path, shard_id) for copy in copies}
        return sorted({shard.id for copy in copies for shard in self._claimants(copy) if not _continues(shard, copy)})

    # Deletion

    def _review(self, now: Monotonic, event: StatsReported) -> Iterator[Action]:
        responsive, decisions = self._responsive(now), session_pb2.CopyDecisions()
        for copy in event.copies:
            if copy.is_open:
                continue
            shards = self._claimants(copy)
            if not shards and self._overlapping(copy):
                decisions.delete.append(copy)
            elif not copy.is_set_aside and any(_has_diverged(shard, copy) for shard in shards):
                decisions.set_aside.append(copy)
            elif copy.is_set_aside and not all(_continues(shard, copy) for shard in shards):
                continue
            elif copy.is_expired and shards and all(self._is_replicated(shard, responsive) for shard in shards):
                decisions.delete.append(copy)
        if decisions.delete or decisions.set_aside:
            yield SendToNode(event.session, session_pb2.OpenResponse(copy_decisions=decisions))

    def _claimants(self, copy: ShardCopy) -> list[Shard]:
        return [
            shard for shard in self._overlapping(copy) if (copy.node_id, copy.path, shard.id) not in self._discarded
        ]

    def _overlapping(self, copy: ShardCopy) -> list[Shard]:
        if (shard := self._state.shards.get(copy.shard_id)) is not None:
            return [shard]
        lo, hi = copy.lo, copy.hi or HASH_SPACE
        return [shard for shard in self._state.shards.values() if shard.lo < hi and lo < shard.hi]

    def _is_replicated(self, shard: Shard, responsive: frozenset[str]) -> bool:
        if count_copies(self._state.nodes, shard.in_sync) < self._state.settings.replicas:
            return False
        if shard.parents or shard.restoring_from or shard.id in self._pending_forks:
            return False
        reports = [self._reports.of(name, shard) for name in shard.in_sync]
        return (
            responsive.issuperset(shard.in_sync)
            and self._reports.has_reported(shard.primary, shard, SERVING)
            and all(each and each.has_store and not each.is_unconfirmed and not each.lagging for each in reports)
        )

    # Recovery

    def _elect_eligible(self, now: Monotonic, event: StatsReported) -> Iterator[Action]:
        for copy in event.copies:
            shard = self._state.shards.get(copy.shard_id)
            if shard is None or shard.quarantine or not self._is_eligible(shard, copy):
                continue
            remaining = [name for name in shard.in_sync if not self._reports.has_reported(name, shard, LOST)]
            if any(self._state.nodes[name].state is not NodeState.DOWN for name in remaining):
                continue
            # An in-sync replica that is merely down is the better choice: readers may have seen writes on it that
            # were never acknowledged.
            if self._waiting_since.get(shard.id, (0, now))[0] != shard.epoch:
                self._waiting_since[shard.id] = (shard.epoch, now)
            if remaining and now < self._waiting_since[shard.id][1] + self._replica_wait_s:
                continue
            recover = command_pb2.RecoverShard(
                shard_id=shard.id, expected_epoch=shard.epoch, node_id=event.node_id, copies=[copy], is_lossless=True
            )
            command = command_pb2.Command(recover_shard=recover)
            yield from self._proposals.propose(now, self._state.index, str(shard.id), command)

    def _is_eligible(self, shard: Shard, copy: ShardCopy) -> bool:
        is_latest = copy.shard_id == shard.id and not copy.is_replaced and copy.is_complete
        return is_latest and copy.node_id in shard.eligible and not _has_diverged(shard, copy)

    def _is_lost(self, shard: Shard) -> bool:
        return bool(shard.in_sync) and all(self._reports.loss(name, shard) for name in shard.in_sync)

    def _unavailable_reason(self, shard: Shard) -> str:
        if not shard.is_initialized:
            return "it is not initialized yet"
        if (primary := self._state.nodes.get(shard.primary)) is None or not primary.is_serving:
            return f"its primary {shard.primary} is not running"
        report = self._reports.loss(shard.primary, shard) or self._reports.of(shard.primary, shard)
        if report is not None and report.progress == LOST:
            return f"the copy on {shard.primary} is missing or corrupt ({report.reason})"
        if shard.restoring_from:
            return "it is being restored from a backup"
        if shard.recovery is not None:
            return f"{shard.primary} is recovering it"
        if report is not None and report.is_unconfirmed:
            return f"{shard.primary} has restarted and is waiting for a second replica"
        return ""

    # Forks

    def _note_fork(self, fork: Fork) -> None:
        if self._pending_forks.setdefault(fork.shard_id, fork).epoch < fork.epoch:
            self._pending_forks[fork.shard_id] = fork

    def _record_forks(self, now: Monotonic) -> Iterator[Action]:
        tails = self._pending_tails
        if not (self._pending_forks or tails) or not self._proposals.is_free(now, self._state.index, "forks"):
            return
        shards = self._state.shards
        self._pending_forks = {
            shard_id: fork
            for shard_id, fork in self._pending_forks.items()
            if shard_id in shards and not fork.is_recorded_in(shards[shard_id].forks)
        }
        forks = map(fork_to_proto, list(self._pending_forks.values())[:FORKS_PER_COMMAND])
        unacknowledged = [fork_to_proto(tails.pop(shard_id)) for shard_id in list(tails)[:FORKS_PER_COMMAND]]
        if self._pending_forks or unacknowledged:
            command = command_pb2.Command(
                record_forks=command_pb2.RecordForks(forks=forks, unacknowledged=unacknowledged)
            )
            yield from self._proposals.propose(now, self._state.index, "forks", command)


def _has_diverged(shard: Shard, copy: ShardCopy) -> bool:
    position = (copy.shard_id, copy.last_sequence, copy.last_epoch)
    if (tail := shard.unacknowledged) and tail.excludes(*position):
        position = (copy.shard_id, tail.last_sequence, tail.last_epoch)
    return copy.is_complete and any(fork.excludes(*position) for fork in shard.forks)


def _continues(shard: Shard, copy: ShardCopy) -> bool:
    """Return True if the shard resumed from the copy's log or an extension of it, and so has all of its writes."""
    return copy.is_complete and any(
        (fork.shard_id, fork.last_epoch) == (copy.shard_id, copy.last_epoch)
        and fork.last_sequence >= copy.last_sequence
        for fork in shard.forks
    )


def _covering(shard: Shard, copies: Sequence[ShardCopy]) -> list[ShardCopy]:
    """Choose copies that cover the shard's range, preferring earlier entries; return none if that is impossible.

    Copies can predate a split or a merge. The result is one copy that contains the range, or several that tile it.
    """
    containing = [copy for copy in copies if copy.lo <= shard.lo and shard.hi <= (copy.hi or HASH_SPACE)][:1]
    if containing and containing[0] is copies[0]:
        return containing
    tiles, end = [], shard.lo
    while end < shard.hi:
        tile = next((copy for copy in copies if copy.lo == end and (copy.hi or HASH_SPACE) <= shard.hi), None)
        if tile is None:
            return containing
        tiles.append(tile)
        end = tile.hi or HASH_SPACE
    return tiles
