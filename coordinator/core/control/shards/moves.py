"""Advance running moves through their phases. Dual writes keep the new replica current until the cutover.

Moves wait on replica reports (reports.py), which are valid only for the shard's current epoch. The state machine checks
the epoch again when it applies the command.

    phase     condition                                       command           at the deadline
    COPYING   the primary reports the target caught up        PromoteReplica    AbortMove
              the primary reports the target stalled          AbortMove
    HANDOFF   the target serves, or reports why it cannot     CutOver           AbortMove
              the source stopped, but nothing took over       CutOver
              SPLIT, MERGE: all primaries have sealed         FinishSplitMerge  AbortMove
    REMOVING  the primary serves (SURPLUS: unconditional)     RemoveReplica     RemoveReplica

A copy may take any time. Its deadline is `COPY_DEADLINE_S` after it last got further than before, which ends one that
hangs unreported or keeps starting over. Other phases have `HANDOFF_DEADLINE_S`, which is longer for a slow primary.

- Only the primary's report promotes the target. The primary requires the target's ack for every write before it
  reports, so the ack set grows before the command.
- A silent source is not assumed to have handed off, because it may still serve reads. Either SuspectNode fails it over,
  or the deadline rolls the move back.
- A move cannot roll back after the cutover, so the deadline removes the source even if the new primary is silent. The
  source is kept only if the new primary or its copy is lost (machine/failover.py).
- A stalled copy is aborted, and its target is avoided for a while. If the primary cannot read or has lost the data, the
  shard is avoided instead (failed_copies.py).
- A copy is rolled back if its source's drain is cancelled or its target starts draining.
- A copy is preempted when a lost replica returns quickly. That replica usually lacks seconds of log, whereas the target
  may need hours. Preemption is rate-limited, so a flapping worker cannot stop every copy from finishing.

Everything except the reports is replicated. A new leader restarts the deadlines.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import assert_never

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic, Move, MoveKind, MovePhase, NodeState, Shard, WallMs
from coordinator.common.model.node import machines_of
from coordinator.core.control.interface import (
    Action,
    Applied,
    Event,
    ProposalEnded,
    Reaction,
    ReplicasReported,
    StatsReported,
    Tokens,
)
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.failed_copies import FailedCopies
from coordinator.core.control.shards.reports import HANDED_OFF, LOST, SERVING, ReplicaStatus, Reports
from coordinator.core.control.timers import Timers, earliest
from coordinator.core.machine.state import MoveChanged, NodeChanged, ShardChanged, State

QUICK_RETURN_S = 30.0
"""The longest absence, in seconds, after which a returning replica preempts a running copy of its shard.

Such a replica can usually catch up from the log, which is faster than finishing the copy.
"""
PREEMPTION_INTERVAL_S = 3_600.0
COPY_DEADLINE_S = 3600.0
HANDOFF_DEADLINE_S = 5.0


@dataclass(frozen=True, slots=True)
class _Progress:
    """How far a move has got."""

    phase: MovePhase
    at: Monotonic
    """When this leader first saw the move at this `phase` and `copied_bytes`. The deadline counts from then."""
    copied_bytes: int = 0


class MoveControl:
    """Proposes the next step of each running move."""

    def __init__(
        self,
        state: State,
        reports: Reports,
        tokens: Tokens,
        now: Monotonic,
        stalls: FailedCopies | None = None,
        extra_s: Callable[[Monotonic, str, float], float] = lambda *_: 0,
    ) -> None:
        self._extra_s = extra_s
        self._state = state
        self._reports = reports
        self._stalls = stalls if stalls is not None else FailedCopies()
        self._proposals = Proposals("moves", tokens)
        self._seen: dict[int, _Progress] = {}
        self._short_since: dict[int, Monotonic] = {}
        """By id of a copying move: since when its shard has been missing exactly one replica."""
        self._back_at: dict[str, Monotonic] = {}
        """When each worker last became able to receive shards again."""
        self._preempted_at: dict[tuple[int, str], Monotonic] = {}
        """By (shard id, worker id): when a copy of the shard was last aborted so that this worker could rejoin."""
        self._timers = Timers[str]()
        for move in state.moves.values():
            self._timers.set(str(move.id), now)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        affected: set[int] = set()
        match event:
            case Applied():
                affected = self._on_applied(now, event)
            case ReplicasReported():
                affected = self._on_reports(event)
            case StatsReported():
                self._on_stats(now, event)
            case ProposalEnded():
                ended = self._proposals.end(now, event)
                affected = {int(ended.subject)} if ended is not None else set()
            case _:
                pass
        return self._step(now, affected)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        return self._step(now, set())

    def _step(self, now: Monotonic, affected: set[int]) -> Reaction:
        affected |= {int(subject) for subject in self._timers.take_due(now)}
        actions: list[Action] = []
        for move_id in sorted(affected):
            actions += self._reconcile(now, move_id)
        return Reaction(tuple(actions), self._timers.next_wake())

    def _on_applied(self, now: Monotonic, event: Applied) -> set[int]:
        """Update the state and return the ids of the affected moves."""
        self._state = event.state
        affected: set[int] = set()
        for change in event.changes:
            if isinstance(change, ShardChanged) and (before := change.before) and (after := change.after):
                if after.recovery is not None or after.primary != before.primary:
                    self._stalls.note_new_source(after.id)
            match change:
                case MoveChanged():
                    affected.add(change.after.id)
                case ShardChanged():
                    shard = change.after or change.before
                    move_id = event.state.move_of_shard.get(shard.id) if shard is not None else None
                    affected |= {move_id} if move_id is not None else set()
                case NodeChanged():
                    self._on_node_changed(now, change)
                    # Moves are few and worker changes are rare, so checking all is cheaper than an index.
                    affected.update(event.state.moves)
                case _:
                    pass
        return affected

    def _on_node_changed(self, now: Monotonic, change: NodeChanged) -> None:
        before, after = change.before, change.after
        if before is not None and after is not None and after.may_receive and not before.may_receive:
            self._back_at[after.id] = now
        if before is not None and (after is None or after.incarnation != before.incarnation):
            self._stalls.forget(before.id)

    def _on_reports(self, event: ReplicasReported) -> set[int]:
        moves = (self._state.move_of_shard.get(report.shard_id) for report in event.reports)
        return {move_id for move_id in moves if move_id is not None}

    def _on_stats(self, now: Monotonic, event: StatsReported) -> None:
        """Postpone the deadline of each move that has copied more bytes. Its timer is reset only when it fires."""
        for stats in event.stats:
            move_id = self._state.move_of_shard.get(stats.shard_id)
            if move_id is None or move_id not in self._seen:
                continue
            seen = self._seen[move_id]
            if seen.phase is MovePhase.COPYING and stats.copied_bytes > seen.copied_bytes:
                self._seen[move_id] = _Progress(seen.phase, now, stats.copied_bytes)

    # Decisions

    def _reconcile(self, now: Monotonic, move_id: int) -> list[Action]:
        """Propose a move's next command, if any, and reset its timer. Safe to call at any time."""
        subject = str(move_id)
        move = self._state.moves.get(move_id)
        if move is None:
            self._seen.pop(move_id, None)
            self._short_since.pop(move_id, None)
            self._timers.set(subject, None)
            self._proposals.forget(subject)
            return []
        seen = self._seen.get(move_id)
        if seen is None or seen.phase is not move.phase:
            seen = self._seen[move_id] = _Progress(move.phase, now)
        copying = move.phase is MovePhase.COPYING
        deadline_s = COPY_DEADLINE_S if copying else HANDOFF_DEADLINE_S
        shard = self._state.shards[move.shard_id]
        deadline = Monotonic(seen.at + deadline_s + (0 if copying else self._extra_s(now, shard.primary, deadline_s)))
        status = self._reports.of(shard.primary, shard)
        if copying and status is not None and self._stall_reason(move, shard, status):
            if shard.primary in status.lagging or status.progress == LOST:
                self._stalls.note_unreadable(now, shard.id)
            else:
                self._stalls.note(now, move.target)
        command = self._decide(now, move, shard, now >= deadline)
        if command is None:
            self._timers.set(subject, deadline if deadline > now else None)
            return []
        actions: list[Action] = list(self._proposals.propose(now, self._state.index, subject, command))
        free_at = self._proposals.free_at(now, self._state.index, subject)
        self._timers.set(subject, earliest(free_at, deadline if deadline > now else None))
        return actions

    def _decide(self, now: Monotonic, move: Move, shard: Shard, is_late: bool) -> command_pb2.Command | None:
        match move.phase:
            case MovePhase.COPYING:
                status = self._reports.of(shard.primary, shard)
                if status is not None and move.target in status.caught_up:
                    promote = command_pb2.PromoteReplica(move_id=move.id, expected_epoch=shard.epoch)
                    return command_pb2.Command(promote_replica=promote)
                if status is not None and (why := self._stall_reason(move, shard, status)):
                    return _abort(move, f"the copy failed: {why}")
                return self._abort_copy(now, move, shard, is_late)
            case MovePhase.HANDOFF if move.kind.is_split_or_merge:
                return self._finish_split_merge(move, is_late)
            case MovePhase.HANDOFF:
                successor = self._reports.of_successor(move.target, shard)
                has_taken_over = successor is not None and successor.progress == SERVING
                # A successor that is stuck must be committed as primary before the replica blocking it can be dropped.
                is_stuck = successor is not None and (bool(successor.lagging) or successor.progress == LOST)
                if (
                    has_taken_over
                    or is_stuck
                    or move.source != shard.primary
                    or self._has_handed_off(move, shard, is_late)
                ):
                    cut_over = command_pb2.CutOver(
                        move_id=move.id, expected_epoch=shard.epoch, removes_source=has_taken_over
                    )
                    return command_pb2.Command(cut_over=cut_over)
                if is_late:
                    return _abort(move, f"{move.source} did not hand off within {HANDOFF_DEADLINE_S:g} s")
                return None
            case MovePhase.REMOVING if self._reports.has_reported(shard.primary, shard, LOST):
                return None  # The source may have the last good copy, so wait for the failover.
            case MovePhase.REMOVING if self._reports.is_unconfirmed(shard.primary, shard.id):
                return None  # Also wait until a second replica confirms that the primary is not stale (replicas.py).
            case MovePhase.REMOVING:
                is_served = self._reports.has_reported(shard.primary, shard, SERVING)
                if move.kind is MoveKind.SURPLUS or is_served or is_late:
                    remove = command_pb2.RemoveReplica(move_id=move.id, expected_epoch=shard.epoch)
                    return command_pb2.Command(remove_replica=remove)
                return None
            case MovePhase.DONE | MovePhase.ABORTED:
                return None
            case _:
                assert_never(move.phase)

    def _has_handed_off(self, move: Move, shard: Shard, is_late: bool) -> bool:
        """Return whether the source has stopped serving and no report from the successor is imminent."""
        status = self._reports.of(move.source, shard)
        return status is not None and status.progress == HANDED_OFF and (is_late or move.target not in status.caught_up)

    def _finish_split_merge(self, move: Move, is_late: bool) -> command_pb2.Command | None:
        """Return the command that finishes a split or merge, or aborts it at the deadline; None to keep waiting.

        It can finish once the primaries of all its shards have sealed them, which means that they stopped serving.
        """
        shards = [self._state.shards[shard_id] for shard_id in move.shard_ids]
        unsealed = [shard for shard in shards if not self._reports.has_reported(shard.primary, shard, HANDED_OFF)]
        if not unsealed:
            finish_split_merge = command_pb2.FinishSplitMerge(
                move_id=move.id, expected_epochs=[shard.epoch for shard in shards]
            )
            return command_pb2.Command(finish_split_merge=finish_split_merge)
        if not is_late:
            return None
        names = ", ".join(sorted({shard.primary for shard in unsealed}))
        return _abort(move, f"{names} did not seal within {HANDOFF_DEADLINE_S:g} s")

    def _stall_reason(self, move: Move, shard: Shard, status: ReplicaStatus) -> str:
        """Return why the primary's report shows that the copy cannot finish, or an empty string."""
        others = [name for name in shard.in_sync if name != shard.primary and self._state.nodes[name].is_serving]
        if status.progress == LOST and not others:
            return f"the last copy, on {shard.primary}, is lost"
        return (status.reason or "its target is making no progress") if move.target in status.lagging else ""

    def _abort_copy(self, now: Monotonic, move: Move, shard: Shard, is_late: bool) -> command_pb2.Command | None:
        """Return an AbortMove if the copy has timed out or is no longer needed."""
        if is_late:
            return _abort(move, f"the copy got no further for {COPY_DEADLINE_S:g} s")
        target = self._state.nodes.get(move.target)
        if target is not None and target.drain_requested:
            return _abort(move, f"its target {move.target} is draining")
        if target is not None and target.is_slow:
            return _abort(move, f"its target {move.target} is slow")
        source = self._state.nodes.get(move.source)
        may_stay = source and source.state is NodeState.ACTIVE and not source.is_stateless and not source.is_slow
        if move.kind is MoveKind.DRAIN and may_stay:
            return _abort(move, f"the drain of {move.source} was cancelled")
        if back := self._returned_replica(now, move, shard):
            self._preempted_at[shard.id, back] = now
            return _abort(move, f"{back} is back and can catch up faster than {move.target}")
        return None

    def _returned_replica(self, now: Monotonic, move: Move, shard: Shard) -> str:
        """Return the shard's only missing replica if it came back quickly and can rejoin, otherwise an empty string."""
        if len(shard.in_sync) + 1 != self._state.settings.replicas:
            self._short_since.pop(move.id, None)
            return ""
        short_since = self._short_since.setdefault(move.id, now)
        self._back_at = {name: at for name, at in self._back_at.items() if now - at <= QUICK_RETURN_S}
        self._preempted_at = {pair: at for pair, at in self._preempted_at.items() if now - at < PREEMPTION_INTERVAL_S}
        unfit, nodes = self._stalls.avoided(now) | self._stalls.unwritable(now), self._state.nodes
        for name in (name for name in shard.absent if name in self._back_at and name in nodes):
            # A replica that was dropped without going offline failed to write, so it does not qualify.
            is_back_soon = 0.0 <= self._back_at[name] - short_since <= QUICK_RETURN_S
            is_fit = nodes[name].may_receive and not nodes[name].drain_requested and name not in unfit
            adds_copy = nodes[name].machine not in machines_of(nodes, shard.in_sync)
            if is_back_soon and is_fit and adds_copy and (shard.id, name) not in self._preempted_at:
                return name
        return ""


def _abort(move: Move, reason: str) -> command_pb2.Command:
    return command_pb2.Command(abort_move=command_pb2.AbortMove(move_id=move.id, reason=reason))
