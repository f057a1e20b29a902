"""Drives every move in progress from phase to phase.

What a move waits for is soft state: the latest report of each worker on each shard (reports.py), which counts only for
the epoch that the shard has now. The machine compares that epoch again when the command is applied.

    phase     waits for                                                    command          at the deadline
    COPYING   the primary says that the target has caught up               PromoteReplica   AbortMove (copy_deadline_s)
              the primary says that the target gets no further             AbortMove
    HANDOFF    the target serves, or says why it cannot                     CutOver          AbortMove
    (handoff_deadline_s)
              the source has ceded, and nobody took over                   CutOver
     (SPLIT, MERGE: the primaries have sealed)                             FinishSplitMerge          AbortMove (the
     same)
    REMOVING  the primary serves (SURPLUS: none)                           RemoveReplica    RemoveReplica (the same)

- It is the primary's word that promotes the target, never the target's own: the primary needs the target's disk for
  every acknowledgement from before it says so, and that set must grow before the command.
- A source that is not heard does not count as one that has ceded: it may still answer reads. SuspectNode gives its role
  away by the rules for a failure; until then the deadline rolls the move back.
- After the cutover a move only goes forward, so its deadline removes the source although the new primary is silent:
  what is decided is decided, and the source's copy would only grow old. Only when the new primary is lost, or says that
  its copy is, is the source still needed (machine/losses.py).
- A copy is given up when its target gets no further; for a while that is not chosen again, or the shard not copied
  where its primary cannot read it, or has lost it (stalls.py).
- A copy whose reason has gone is rolled back: the source is no longer to be drained, or the target is to be drained.
- A copy gives way to a replica that was lost and is back soon: that one mostly lacks seconds of the log, the target may
  need hours. Seldom for the same one, so that some copy ends whoever comes and goes.

Everything but the reports is in the replicated state. A new leader starts the deadlines anew.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import assert_never

from coordinator.api.v1 import command_pb2
from coordinator.config.settings import MoveSettings
from coordinator.control.interface import (
    Action,
    Applied,
    Event,
    ProposalEnded,
    ReplicasReported,
    Step,
    Tokens,
)
from coordinator.control.proposals import Proposals
from coordinator.control.shards.reports import HANDED_OFF, LOST, SERVING, ReplicaStatus, Reports
from coordinator.control.shards.stalls import Stalls
from coordinator.control.timers import Timers, earliest
from coordinator.machine.state import MoveChanged, NodeChanged, ShardChanged, State
from coordinator.model import Monotonic, Move, MoveKind, MovePhase, NodeState, Shard, WallMs

BACK_SOON_S = 30.0
"""So long the log mostly reaches back to where a replica was lost."""
GIVES_WAY_AGAIN_S = 3_600.0


@dataclass(frozen=True, slots=True)
class _Seen:
    phase: MovePhase
    at: Monotonic
    """When this leader first saw the move in this phase."""


class MoveControl:
    """The moves controller of one leader."""

    def __init__(
        self,
        state: State,
        settings: MoveSettings,
        reports: Reports,
        tokens: Tokens,
        now: Monotonic,
        stalls: Stalls | None = None,
    ) -> None:
        self._state = state
        self._settings = settings
        self._reports = reports
        self._stalls = stalls if stalls is not None else Stalls()
        self._proposals = Proposals("moves", tokens)
        self._seen: dict[int, _Seen] = {}
        self._short_since: dict[int, Monotonic] = {}
        """By move, since when its shard lacks one replica while it copies."""
        self._back_at: dict[str, Monotonic] = {}
        """When workers could receive again."""
        self._gave_way: dict[tuple[int, str], Monotonic] = {}
        """When a copy of a shard was last rolled back for a returning worker."""
        self._timers = Timers[str]()
        for move in state.moves.values():
            self._timers.set(str(move.id), now)

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Step:
        """Takes an event in."""
        concerned: set[int] = set()
        match event:
            case Applied():
                concerned = self._take_changes(now, event)
            case ReplicasReported():
                concerned = self._take_reports(event)
            case ProposalEnded():
                ended = self._proposals.end(now, event)
                concerned = {int(ended.subject)} if ended is not None else set()
            case _:
                pass
        return self._step(now, concerned)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Step:
        """Takes the passing of time in."""
        return self._step(now, set())

    def _step(self, now: Monotonic, concerned: set[int]) -> Step:
        concerned |= {int(subject) for subject in self._timers.take_due(now)}
        actions: list[Action] = []
        for move_id in sorted(concerned):
            actions += self._look(now, move_id)
        return Step(tuple(actions), self._timers.next_wake())

    def _take_changes(self, now: Monotonic, event: Applied) -> set[int]:
        """Moves that the changes may push on."""
        self._state = event.state
        concerned: set[int] = set()
        for change in event.changes:
            if isinstance(change, ShardChanged) and change.after is not None and change.after.recovery is not None:
                self._stalls.note_recovered(change.after.id)
            match change:
                case MoveChanged():
                    concerned.add(change.after.id)
                case ShardChanged():
                    shard = change.after or change.before
                    move_id = event.state.move_of_shard.get(shard.id) if shard is not None else None
                    concerned |= {move_id} if move_id is not None else set()
                case NodeChanged():
                    self._note_node(now, change)
                    # Few moves run at once, and a worker changes seldom: a look at each is cheaper than a book of them.
                    concerned.update(event.state.moves)
                case _:
                    pass
        return concerned

    def _note_node(self, now: Monotonic, change: NodeChanged) -> None:
        before, after = change.before, change.after
        if before is not None and after is not None and after.may_receive and not before.may_receive:
            self._back_at[after.id] = now
        if before is not None and (after is None or after.incarnation != before.incarnation):
            self._stalls.forget(before.id)

    def _take_reports(self, event: ReplicasReported) -> set[int]:
        moves = (self._state.move_of_shard.get(report.shard_id) for report in event.reports)
        return {move_id for move_id in moves if move_id is not None}

    # Decisions

    def _look(self, now: Monotonic, move_id: int) -> list[Action]:
        """Decides what the move asks for now, and when to look again. Harmless at any time."""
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
            seen = self._seen[move_id] = _Seen(move.phase, now)
        copying = move.phase is MovePhase.COPYING
        deadline_s = self._settings.copy_deadline_s if copying else self._settings.handoff_deadline_s
        deadline = Monotonic(seen.at + deadline_s)
        shard = self._state.shards[move.shard_id]
        said = self._reports.of(shard.primary, shard)
        if copying and said is not None and self._stall(move, shard, said):
            if shard.primary in said.lagging or said.progress == LOST:
                self._stalls.note_unreadable(now, shard.id)
            else:
                self._stalls.note(now, move.target)
        command = self._wanted(now, move, shard, now >= deadline)
        if command is None:
            self._timers.set(subject, deadline if deadline > now else None)
            return []
        actions: list[Action] = list(self._proposals.propose(now, self._state.index, subject, command))
        free_at = self._proposals.free_at(now, self._state.index, subject)
        self._timers.set(subject, earliest(free_at, deadline if deadline > now else None))
        return actions

    def _wanted(self, now: Monotonic, move: Move, shard: Shard, is_late: bool) -> command_pb2.Command | None:
        match move.phase:
            case MovePhase.COPYING:
                said = self._reports.of(shard.primary, shard)
                if said is not None and move.target in said.caught_up:
                    promote = command_pb2.PromoteReplica(move_id=move.id, expected_epoch=shard.epoch)
                    return command_pb2.Command(promote_replica=promote)
                if said is not None and (why := self._stall(move, shard, said)):
                    return _abort(move, f"the copy was given up: {why}")
                return self._abort_copy(now, move, shard, is_late)
            case MovePhase.HANDOFF if move.kind.is_split_or_merge:
                return self._reshape(move, is_late)
            case MovePhase.HANDOFF:
                successor = self._reports.of_successor(move.target, shard)
                is_over = successor is not None and successor.progress == SERVING
                # Who took over and cannot serve is helped once it is on record: then the one that it waits for may go.
                is_stuck = successor is not None and (bool(successor.lagging) or successor.progress == LOST)
                if is_over or is_stuck or move.source != shard.primary or self._has_ceded(move, shard, is_late):
                    cut_over = command_pb2.CutOver(move_id=move.id, expected_epoch=shard.epoch, removes_source=is_over)
                    return command_pb2.Command(cut_over=cut_over)
                if is_late:
                    return _abort(move, f"{move.source} did not cede within {self._settings.handoff_deadline_s:g} s")
                return None
            case MovePhase.REMOVING if self._reports.has_reported(shard.primary, shard, LOST):
                return None  # The source may have the last good copy; whoever can stand in takes the role first.
            case MovePhase.REMOVING if self._reports.is_unconfirmed(shard.primary, shard.id):
                return None  # Likewise, until a second log has shown that the primary's is no old one (replicas.py).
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

    def _has_ceded(self, move: Move, shard: Shard, is_late: bool) -> bool:
        """True when the source waits for a decision: its target is not about to say that it serves."""
        said = self._reports.of(move.source, shard)
        return said is not None and said.progress == HANDED_OFF and (is_late or move.target not in said.caught_up)

    def _reshape(self, move: Move, is_late: bool) -> command_pb2.Command | None:
        """Replaces the shards of a split or a merge once every one of their primaries has sealed its own."""
        shards = [self._state.shards[shard_id] for shard_id in move.shard_ids]
        open_still = [shard for shard in shards if not self._reports.has_reported(shard.primary, shard, HANDED_OFF)]
        if not open_still:
            finish_split_merge = command_pb2.FinishSplitMerge(
                move_id=move.id, expected_epochs=[shard.epoch for shard in shards]
            )
            return command_pb2.Command(finish_split_merge=finish_split_merge)
        if not is_late:
            return None
        names = ", ".join(sorted({shard.primary for shard in open_still}))
        return _abort(move, f"{names} did not seal within {self._settings.handoff_deadline_s:g} s")

    def _stall(self, move: Move, shard: Shard, said: ReplicaStatus) -> str:
        """Why the copy comes to nothing, by its primary's word; empty when it goes on."""
        others = [name for name in shard.in_sync if name != shard.primary and self._state.nodes[name].is_serving]
        if said.progress == LOST and not others:
            return f"the last copy, on {shard.primary}, is lost"
        return (said.reason or "its target gets no further") if move.target in said.lagging else ""

    def _abort_copy(self, now: Monotonic, move: Move, shard: Shard, is_late: bool) -> command_pb2.Command | None:
        """Rolls a copy back that takes too long, or whose reason has gone."""
        if is_late:
            return _abort(move, f"copying took longer than {self._settings.copy_deadline_s:g} s")
        target = self._state.nodes.get(move.target)
        if target is not None and target.drain_requested:
            return _abort(move, f"its target {move.target} is to be drained")
        source = self._state.nodes.get(move.source)
        if move.kind is MoveKind.DRAIN and source is not None and source.state is NodeState.ACTIVE:
            return _abort(move, f"the drain of {move.source} was taken back")
        if back := self._who_is_back(now, move, shard):
            self._gave_way[shard.id, back] = now
            return _abort(move, f"{back} is back, and lacks less than {move.target}")
        return None

    def _who_is_back(self, now: Monotonic, move: Move, shard: Shard) -> str:
        """A replica that can take its place again, lost a moment ago and alone missing; empty when there is none."""
        if len(shard.in_sync) + 1 != self._state.settings.replicas:
            self._short_since.pop(move.id, None)
            return ""
        short_since = self._short_since.setdefault(move.id, now)
        self._back_at = {name: at for name, at in self._back_at.items() if now - at <= BACK_SOON_S}
        self._gave_way = {pair: at for pair, at in self._gave_way.items() if now - at < GIVES_WAY_AGAIN_S}
        unfit, nodes = self._stalls.avoided(now) | self._stalls.shunned(now), self._state.nodes
        for name in (name for name in shard.absent if name in self._back_at and name in nodes):
            # One that was dropped and never away did not write what it was sent.
            is_back_soon = 0.0 <= self._back_at[name] - short_since <= BACK_SOON_S
            is_fit = nodes[name].may_receive and not nodes[name].drain_requested and name not in unfit
            if is_back_soon and is_fit and (shard.id, name) not in self._gave_way:
                return name
        return ""


def _abort(move: Move, reason: str) -> command_pb2.Command:
    return command_pb2.Command(abort_move=command_pb2.AbortMove(move_id=move.id, reason=reason))
