"""Execute the planner's decisions: assign initial replicas, and start moves within the concurrency limits.

Planning takes time proportional to the number of shards, so it runs only when needed:

- After a change to the workers, the settings or the set of shards, or when a move ends. Plans are at least
  `plan_interval_s` apart. The interval grows with the shard count to bound the leader's planning load.
- Within a second of a plan that contains moves, started or not. Until then, unless something else changes, the plan's
  remaining moves start as earlier ones finish.
- At the plan's wake time, when a repair delay or move cooldown ends.

No plan is made while proposals from the last one are pending. The state would not reflect them yet, so the limits would
be spent twice.

The state may change while a plan is computed. A change of the settings or exclusions discards the plan. Otherwise, only
the moves whose shard or workers changed are dropped, so that repairs make progress in a cluster that is never still.
While failure detection is damped (control/damping.py), only repairs and drains start.

A poor initial assignment is expensive to correct. It therefore waits until there are enough workers for the replica
count and none has joined for `SETTLE_QUIET_S`, but at most `SETTLE_S_MAX` after the first joined. Workers that start
together then share the load from the beginning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind, MovePhase, WallMs
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.planning import InlinePlanning, Planning
from coordinator.core.control.proposals import ProposalOutcome, Proposals
from coordinator.core.control.shards.failed_copies import FailedCopies
from coordinator.core.control.shards.throttle import MoveThrottle
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import MoveChanged, NodeChanged, SettingsChanged, ShardChanged, State
from coordinator.core.placement.plan import Exclusions, Plan, PlannedMove, within_budgets
from coordinator.core.placement.planner import Planner, placement_inputs

SETTLE_QUIET_S = 1.0
SETTLE_S_MAX = 5.0
SETTLE_S_PER_WORKER = 0.1
"""Seconds per worker to wait for more workers before the initial shard assignment.

The total replaces `SETTLE_QUIET_S` and `SETTLE_S_MAX` if it is longer, because a large fleet takes longer to connect.
The quiet period never exceeds `SETTLE_S_MAX`.
"""
ASSIGNMENTS_PER_COMMAND = 500
"""The maximum number of shards in one AssignShards command.

Applying a command blocks the event loop for about 50 us per shard, so the commands are proposed one at a time.
"""
DEBOUNCE_S = 0.02
"""Delay that coalesces a burst of changes into one plan."""
PLAN_INTERVAL_S_MIN = 0.1
PLAN_INTERVAL_S_PER_SHARD = 0.000_1
"""The minimum interval between placement plans, in seconds per shard of the cluster.

A plan takes up to 75 microseconds per shard (5 s for 65,536 of them).
"""
WAITING_MAX = 1_000
"""Maximum number of queued moves; more than can start before the next plan."""
WAITING_S = 1.0
"""Delay before replanning after a plan with moves or a refused proposal."""


@dataclass(frozen=True, slots=True)
class _PendingPlan:
    result: Future[Plan]
    state: State
    now_ms: WallMs


class BalanceControl:
    """Runs the planner and proposes its assignments and moves."""

    def __init__(
        self,
        state: State,
        settings: PlacementSettings,
        tokens: Tokens,
        now: Monotonic,
        planning: Planning | None = None,
        crowded: Callable[[], frozenset[str]] = frozenset,
        stalls: FailedCopies | None = None,
        throttle: MoveThrottle | None = None,
        is_damped: Callable[[Monotonic], bool] = lambda now: False,
    ) -> None:
        self._state = state
        self._settings = settings
        self._planning = planning or InlinePlanning(Planner(settings))
        self._is_damped = is_damped
        self._pending_plan: _PendingPlan | None = None
        self._initial_plan: Future[list[tuple[int, tuple[str, ...]]]] | None = None
        self._crowded = crowded
        self._stalls = stalls if stalls is not None else FailedCopies()
        self._throttle = throttle if throttle is not None else MoveThrottle()
        self._initial = Proposals("assign", tokens)
        self._starts = Proposals("balance", tokens)
        self._unassigned = {shard.id for shard in state.shards.values() if shard.epoch == 0}
        self._receivers = {node.id for node in state.nodes.values() if node.may_receive}
        self._first_joined_at: Monotonic | None = now if self._receivers else None
        self._last_joined_at = now
        self._initial_due = now
        self._plan: Plan | None = None
        self._planned_exclusions = self._exclusions(now)
        """The workers and shards that the latest plan was told to avoid. If they change, a new plan is made."""
        self._planned_at = Monotonic(float("-inf"))
        self._plan_due: Monotonic | None = now
        self._waiting: tuple[PlannedMove, ...] = ()
        """Planned moves that exceeded the limits. Cleared when anything other than a move changes."""
        self._waiting_due: Monotonic | None = None
        """When to try starting the queued moves."""

    def plan(self) -> Plan | None:
        """Return the latest plan, if any."""
        return self._plan

    @property
    def plan_interval_s(self) -> float:
        """The minimum interval between plans."""
        return max(PLAN_INTERVAL_S_MIN, PLAN_INTERVAL_S_PER_SHARD * len(self._state.shards))

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        match event:
            case Applied():
                self._state = event.state
                moved = {change.after.shard_id for change in event.changes if isinstance(change, MoveChanged)}
                for change in event.changes:
                    match change:
                        case NodeChanged():
                            self._on_node_changed(now, change)
                        case ShardChanged():
                            self._on_shard_changed(now, change, moved)
                        case MoveChanged():
                            self._on_move_changed(now, change)
                        case SettingsChanged():
                            self._schedule_plan(now)
                        case _:
                            pass
            case ProposalEnded():
                self._on_proposal_ended(now, event)
            case _:
                pass
        return self._step(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        return self._step(now, wall)

    def _on_node_changed(self, now: Monotonic, change: NodeChanged) -> None:
        if change.after is not None and change.after.may_receive:
            if change.after.id not in self._receivers:
                self._receivers.add(change.after.id)
                self._last_joined_at = now
                self._first_joined_at = now if self._first_joined_at is None else self._first_joined_at
        else:
            node = change.after or change.before
            self._receivers.discard(node.id if node is not None else "")
            if not self._receivers:
                self._first_joined_at = None
        if placement_inputs(change.before) != placement_inputs(change.after):
            self._schedule_plan(now)

    def _on_move_changed(self, now: Monotonic, change: MoveChanged) -> None:
        phase = change.after.phase
        was_copying = change.before is not None and change.before.phase is MovePhase.COPYING
        has_copied = was_copying and phase is not MovePhase.COPYING
        if has_copied:
            self._throttle.on_copied(now, self._state, change.after)
        if phase is MovePhase.ABORTED or (phase is MovePhase.DONE and not self._waiting):
            self._schedule_plan(now)
        elif self._waiting and (has_copied or phase is MovePhase.DONE):
            self._waiting_due = earliest(self._waiting_due, Monotonic(now + DEBOUNCE_S))

    def _on_shard_changed(self, now: Monotonic, change: ShardChanged, moved: Set[int]) -> None:
        before, after = change.before, change.after
        if before is not None and (after is None or after.epoch > 0):
            self._unassigned.discard(before.id)
        if after is not None:
            if after.epoch == 0:
                self._unassigned.add(after.id)
        if before is None or after is None or before.may_change != after.may_change:
            self._schedule_plan(now)
        elif len(after.in_sync) < len(before.in_sync) and after.id not in moved:
            # A lagging replica was dropped. No other change signals that a repair is needed.
            self._schedule_plan(now)

    def _on_proposal_ended(self, now: Monotonic, event: ProposalEnded) -> None:
        assigned = self._initial.end(now, event)
        if assigned is not None and (assigned.outcome is not ProposalOutcome.APPLIED or not self._unassigned):
            self._initial_plan = None
        started = self._starts.end(now, event)
        if started is not None and started.outcome is not ProposalOutcome.APPLIED:
            self._schedule_plan(now, 0.0 if started.outcome is ProposalOutcome.STALE else WAITING_S)

    def _schedule_plan(self, now: Monotonic, after_s: float = 0.0) -> None:
        self._waiting, self._waiting_due = (), None
        due = Monotonic(max(now + DEBOUNCE_S + after_s, self._planned_at + self.plan_interval_s))
        self._plan_due = earliest(self._plan_due, due)

    # Decisions

    def _step(self, now: Monotonic, wall: WallMs) -> Reaction:
        if self._exclusions(now) != self._planned_exclusions:
            self._schedule_plan(now)
        if not self._state.cluster_id:
            return Reaction()
        settled_at = self._settled_at()
        is_waiting = bool(self._unassigned) and (settled_at is None or now < settled_at)
        actions: list[Action] = []
        if self._unassigned and not is_waiting:
            actions += self._assign_initial(now)
        if not self._unassigned and not len(self._starts):
            if self._pending_plan is not None:
                actions += self._finish_plan(now, self._pending_plan)
            elif self._plan_due is not None and now >= self._plan_due:
                actions += self._make_plan(now, wall)
            elif self._waiting_due is not None and now >= self._waiting_due:
                actions += self._start_moves(now, self._waiting)
        return Reaction(tuple(actions), self._next_wake(now, settled_at if is_waiting else None))

    def _settled_at(self) -> Monotonic | None:
        """Return when the initial assignment may start, or None if there are no workers."""
        if self._first_joined_at is None:
            return None
        latest = self._first_joined_at + max(SETTLE_S_MAX, SETTLE_S_PER_WORKER * len(self._receivers))
        if len(self._receivers) < self._state.settings.replicas:
            return Monotonic(latest)
        quiet_s = min(SETTLE_S_MAX, max(SETTLE_QUIET_S, SETTLE_S_PER_WORKER * len(self._receivers)))
        return Monotonic(min(latest, self._last_joined_at + quiet_s))

    def _next_wake(self, now: Monotonic, settled_at: Monotonic | None) -> Monotonic | None:
        times = [settled_at]
        if self._unassigned and settled_at is None and not len(self._initial):
            times.append(self._initial_due)
        if not self._unassigned and not len(self._starts):
            times += [self._plan_due, self._waiting_due]
        times.append(self._stalls.next_end())
        # Overdue work is blocked on an event, so it needs no timer.
        return earliest(*(time for time in times if time is not None and time > now))

    def _assign_initial(self, now: Monotonic) -> Iterator[Action]:
        """Plan all unassigned shards at once, and propose the assignments in chunks."""
        if len(self._initial):
            return
        if self._initial_plan is None and now >= self._initial_due:
            self._initial_plan = self._planning.submit(Planner.assign_initial, self._state)
        if self._initial_plan is None or not self._initial_plan.done():
            return
        self._initial_due = Monotonic(now + WAITING_S)
        remaining = [entry for entry in self._initial_plan.result() if entry[0] in self._unassigned and entry[1]]
        assignments = [
            command_pb2.AssignShards.Assignment(shard_id=shard_id, replicas=replicas)
            for shard_id, replicas in remaining[:ASSIGNMENTS_PER_COMMAND]
        ]
        if not assignments:
            self._initial_plan = None
            return
        command = command_pb2.Command(assign_shards=command_pb2.AssignShards(assignments=assignments))
        yield from self._initial.propose(now, self._state.index, str(assignments[0].shard_id), command)

    def _make_plan(self, now: Monotonic, wall: WallMs) -> Iterator[Action]:
        """Start computing a placement plan, and propose its first moves if the result is ready at once."""
        self._planned_at = now
        now_ms = max(wall, self._state.time_ms)
        self._planned_exclusions = self._exclusions(now)
        self._plan_due = None
        result = self._planning.submit(Planner.plan, self._state, now_ms, self._planned_exclusions)
        self._pending_plan = _PendingPlan(result, self._state, now_ms)
        return self._finish_plan(now, self._pending_plan)

    def _finish_plan(self, now: Monotonic, pending: _PendingPlan) -> Iterator[Action]:
        if not pending.result.done():
            return
        self._pending_plan = None
        self._plan = plan = pending.result.result()
        if self._plan_due is not None:  # It may have passed during the computation, and must get a new timer.
            self._plan_due = max(self._plan_due, Monotonic(now + DEBOUNCE_S))
        self._plan_due = earliest(self._plan_due, self._next_plan_at(now, pending.now_ms, plan))
        if pending.state.settings == self._state.settings and self._exclusions(now) == self._planned_exclusions:
            yield from self._start_moves(now, _still_valid(plan.moves, pending.state, self._state))

    def _start_moves(self, now: Monotonic, moves: Sequence[PlannedMove]) -> Iterator[Action]:
        """Propose the moves that the limits and the throttle allow, and queue the rest."""
        if self._is_damped(now):
            moves = [move for move in moves if move.kind in (MoveKind.REPAIR, MoveKind.DRAIN)]
        self._throttle.begin_round(now, self._state)
        may_start = partial(self._throttle.may_start, now, self._state)
        moves = within_budgets(moves, self._state, self._settings, may_start)
        self._waiting = tuple(move for move in moves if not move.within_budget)[:WAITING_MAX]
        retry_at = self._throttle.retry_at
        self._waiting_due = None if retry_at is None else max(retry_at, Monotonic(now + DEBOUNCE_S))
        for move in moves:
            if move.within_budget:
                command = command_pb2.Command(start_move=move.to_command())
                yield from self._starts.propose(now, self._state.index, str(move.shard_id), command)

    def _exclusions(self, now: Monotonic) -> Exclusions:
        stalls = self._stalls
        return Exclusions(self._crowded(), stalls.avoided(now), stalls.unwritable(now), stalls.unreadable(now))

    def _next_plan_at(self, now: Monotonic, now_ms: WallMs, plan: Plan) -> Monotonic | None:
        """Return when to replan if nothing changes, or None if time alone cannot alter the plan."""
        waits_s: list[float] = [WAITING_S] if plan.moves else []
        if plan.wake_ms is not None:
            waits_s.append(max((plan.wake_ms - now_ms) / 1_000, WAITING_S))
        return Monotonic(now + max(min(waits_s), self.plan_interval_s)) if waits_s else None


def _still_valid(moves: Sequence[PlannedMove], planned: State, current: State) -> Sequence[PlannedMove]:
    """Return the moves whose shard and workers have not changed since they were planned."""
    if planned is current:
        return moves
    changed = {
        name
        for name, node in planned.nodes.items()
        if placement_inputs(node) != placement_inputs(current.nodes.get(name))
    }
    return [
        move
        for move in moves
        if (shard := planned.shards[move.shard_id]) is current.shards.get(move.shard_id)
        and move.shard_id not in current.move_of_shard
        and changed.isdisjoint((move.target, *shard.replicas))
    ]
