"""Combine all of a leader's controllers into one state machine.

An event goes through five steps. Each depends on those before it:

1. Decide whether the event comes from the worker's current session, so that a replaced one cannot act for a new
   process. This is first because membership forgets a session when it closes, and the controllers must hear of that.
2. Update the soft state that controllers share. Membership reads it too: a failover command takes the worker's shards
   from the assignment index, and their new primaries from the replica reports.
3. Run membership. It stores a heartbeat's metrics, and decides which workers are responsive.
4. Run the other controllers, in the order of `_subscriptions`. They read those metrics and that set.
5. Order the actions: first membership's, such as a Welcome, then the other controllers', then assignments, and last
   the features' dispatches. So a worker knows its assignment before it is told to act on it.

Sessions
- Other controllers learn of a session only after its Welcome, so nothing is sent to a worker before that.
- A worker receives its assignment after the Welcome and after every change. Rapid changes are coalesced: the first is
  sent immediately, the next after a delay proportional to the worker's shard count, since assignments are sent in full.

Membership receives every event. Other controllers receive only the event types that they subscribe to, which matters
most for heartbeats, by far the most frequent event.
"""

from __future__ import annotations

import random

from coordinator.api.v1 import session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import Monotonic, Move, Shard, WallMs
from coordinator.common.model.problem import WorkerProblem
from coordinator.common.model.slowness import Lateness
from coordinator.core.control.assignment import AssignmentIndex, build_assignment, is_urgent
from coordinator.core.control.bootstrap import BootstrapControl
from coordinator.core.control.connectivity import Connectivity
from coordinator.core.control.feature import LeaderContext, Subscription, control_parts
from coordinator.core.control.interface import (
    Action,
    Applied,
    Controller,
    Dispatch,
    Event,
    GoodbyeReceived,
    HeartbeatReceived,
    LaunchReported,
    PlanReady,
    ProposalEnded,
    Reaction,
    ReplicasReported,
    SendAssignment,
    SessionClosed,
    SessionOpened,
    StatsReported,
    Tokens,
)
from coordinator.core.control.liveness import NodeLive
from coordinator.core.control.membership import Membership
from coordinator.core.control.planning import InlinePlanning, Planning
from coordinator.core.control.shards.balance import BalanceControl
from coordinator.core.control.shards.busy import BusyShardControl
from coordinator.core.control.shards.copies import CopyControl
from coordinator.core.control.shards.failed_copies import FailedCopies
from coordinator.core.control.shards.memory_pressure import MemoryPressureControl
from coordinator.core.control.shards.moves import MoveControl
from coordinator.core.control.shards.quarantine_expiry import QuarantineExpiry
from coordinator.core.control.shards.replicas import ReplicaControl
from coordinator.core.control.shards.reports import FailoverHints, Reports
from coordinator.core.control.shards.split_merge import SplitMergeControl
from coordinator.core.control.shards.stats import CopyProgress, CorruptCopy, StatsTracker
from coordinator.core.control.shards.throttle import MoveThrottle
from coordinator.core.control.slow.controller import SlowWorkerControl
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Plan
from coordinator.core.placement.planner import Planner

SUCCESSORS_MAX = 4_096
"""The maximum number of shards for which one failover command names the preferred new primary.

Each entry takes at most 75 bytes, so all of them fit in a third of the maximum command size.
"""
PAUSE_S_MIN = 0.005
MOVES_PAUSE_S_MIN = 0.05
"""Minimum interval between non-urgent assignments. Moves run concurrently, and a worker reprocesses all its shards for
each assignment.
"""
PAUSE_S_PER_SHARD = 0.000_05
"""The minimum interval between two assignments to one worker, in seconds per shard of that worker.

Building and sending an assignment costs about 10 us per shard, so this limits it to a fifth of the leader's time.
"""
_SHARD_EVENTS = (Applied, ProposalEnded, SessionOpened, SessionClosed, ReplicasReported, StatsReported)
"""The event types that most shard controllers subscribe to.

These controllers share replica reports, stats and `FailedCopies`, so each must run after any event that updates them.
"""


class LeaderControl:
    """The controllers of one term. The initial state must include every acknowledged write."""

    def __init__(
        self,
        state: State,
        config: ClusterConfig,
        tokens: Tokens,
        now: Monotonic,
        wall: WallMs,
        rng: random.Random,
        *,
        leader_id: str = "",
        term: int = 0,
        planning: Planning | None = None,
        lateness: Lateness | None = None,
    ) -> None:
        self._state = state
        self._now = now
        self._index = AssignmentIndex(state)
        self._reports = Reports()
        self._stats = StatsTracker()
        self._membership = Membership(
            state,
            config.session,
            tokens,
            now,
            index=self._index,
            losses=FailoverHints(self._reports, config.moves, SUCCESSORS_MAX),
            needs_discovery=config.discovery.backend == "consul",
            leader_id=leader_id,
            term=term,
            lateness=lateness,
        )
        planning = planning or InlinePlanning(Planner(config.placement))
        is_damped = self._membership.damping.is_active
        self._connectivity = Connectivity(self._membership.responsive)
        stalls = FailedCopies(lambda now: self._connectivity.avoided(now, self._state))
        self._memory_pressure = memory_pressure = MemoryPressureControl(
            state, config.placement, self._stats, self._membership.metrics, self._reports, tokens, now, stalls
        )
        self._throttle = MoveThrottle()
        self._balance = BalanceControl(
            state,
            config.placement,
            tokens,
            now,
            planning,
            crowded=memory_pressure.crowded,
            stalls=stalls,
            throttle=self._throttle,
            is_damped=is_damped,
        )
        self._replicas = ReplicaControl(
            state,
            self._reports,
            tokens,
            now,
            self._membership.responsive,
            config.placement.replica_wait_s,
            self._connectivity.cuts,
            lambda now, node_id: self._membership.extra_s(now, node_id, config.state.lag_timeout_s),
        )
        self.copies = CopyControl(
            state, self._reports, tokens, self._membership.responsive, config.placement.replica_wait_s
        )
        self._split_merge = SplitMergeControl(state, config.placement, self._stats, tokens, is_damped)
        moves = MoveControl(state, self._reports, tokens, now, stalls, self._membership.extra_s)
        self._slow = SlowWorkerControl(
            state,
            tokens,
            slow_replica_s=config.state.slow_replica_s,
            reports=self._reports,
            responsive=self._membership.responsive,
            metrics_of=self._membership.metrics,
        )
        self._busy_shards = BusyShardControl(
            state,
            tokens,
            moves_max=config.placement.moves_max,
            stats=self._stats,
            metrics_of=self._membership.metrics,
            usable=lambda now: self._membership.responsive(now) - memory_pressure.crowded() - stalls.avoided(now),
            is_damped=is_damped,
        )
        context = LeaderContext(state, config, tokens, now, wall, planning)
        self._subscriptions = (
            Subscription(BootstrapControl(state, config, tokens, rng), (Applied, ProposalEnded)),
            Subscription(self._replicas, _SHARD_EVENTS, self._replicas.problems),
            Subscription(self.copies, (Applied, ProposalEnded, SessionOpened, ReplicasReported, StatsReported)),
            Subscription(self._slow, (Applied, ProposalEnded), self._slow.problems),
            Subscription(QuarantineExpiry(state, tokens, now, wall), (Applied, ProposalEnded)),
            # Before the balancer, which then plans with the changes to `FailedCopies` in the same step.
            Subscription(moves, _SHARD_EVENTS),
            Subscription(self._balance, (*_SHARD_EVENTS, PlanReady), lambda: self._throttle.problems(self._now)),
            Subscription(self._split_merge, _SHARD_EVENTS),
            Subscription(self._busy_shards, (Applied, ProposalEnded, StatsReported)),
            Subscription(memory_pressure, (Applied, ProposalEnded)),
            *(subscription for part in control_parts() for subscription in part.controllers(context)),
        )
        self._subscribers: dict[type[Event], list[Controller]] = {}
        self._wakes: dict[Controller, Monotonic | None] = {self._membership: now}
        """When each controller next wants `on_advance`, in calling order."""
        for subscription in self._subscriptions:
            self._wakes[subscription.controller] = now
            for event_type in subscription.events:
                self._subscribers.setdefault(event_type, []).append(subscription.controller)
        self._unsent: set[str] = set()
        """Workers whose assignment changed since it was sent."""
        self._urgent: set[str] = set()
        """The workers in `_unsent` whose assignment must go out promptly: it is urgent, or their peers have theirs."""
        self._sent_at: dict[str, Monotonic] = {}
        self._next_send_at = now
        """Earliest time for the next non-urgent assignments."""

    # Queries from the API and the driver

    def live(self, node_id: str, now: Monotonic | None = None) -> NodeLive | None:
        """Return a worker's session status, or None if it has not connected in this term."""
        return self._membership.live(node_id, self._now if now is None else now)

    def sessions(self, now: Monotonic | None = None) -> dict[str, NodeLive]:
        """Return the session status of every worker that has connected in this term, by id."""
        return self._membership.sessions(self._now if now is None else now)

    def supported_versions(self) -> dict[str, int]:
        """Return the highest cluster version that each registered worker is known to support, by id."""
        return self._membership.supported_versions()

    def metrics(self, node_id: str) -> session_pb2.NodeMetrics | None:
        """Return a worker's latest metrics, or None before its first heartbeat in this term."""
        return self._membership.metrics(node_id)

    def starved(self) -> list[str]:
        """Return the ids of the daemons that are short of CPU."""
        return self._membership.starved()

    def is_damped(self) -> bool:
        """Return whether failure detection is slowed down, because many workers recently missed heartbeats."""
        return self._membership.damping.is_active(self._now)

    def plan(self) -> Plan | None:
        """Return the latest placement plan, if any."""
        return self._balance.plan()

    def problems(self) -> tuple[str | WorkerProblem, ...]:
        """Return the controllers' warnings for `clusterctl status`."""
        found = (problem for subscription in self._subscriptions for problem in subscription.problems())
        return (*self._membership.damping.problems(self._now), *self._connectivity.problems(self._now), *found)

    def foreign_worker_problems(self) -> list[str]:
        """Return the critical problems about workers that were refused for having another cluster's data."""
        return self._membership.foreign_workers.problems(self._now, self._state)

    def problems_naming_users(self) -> tuple[str, ...]:
        """Return the status warnings that come from the shards' statistics.

        They are separate from `problems` because they may contain user ids, which not every role may see.
        """
        return (*self._busy_shards.problems(), *self._split_merge.problems(), *self._stats.problems(self._state))

    def shard_rate(self, shard: Shard) -> float:
        """Return a shard's operations per second, or 0 if they are unknown."""
        return self._stats.rate_of(shard)

    def shard_stats(self, shard: Shard) -> session_pb2.ShardStats | None:
        """Return a shard's statistics, or None if its primary has not reported any."""
        return self._stats.of(shard)

    def progress(self, move: Move) -> CopyProgress | None:
        """Return a move's copy progress, or None if it is not copying or has not reported."""
        return self._stats.progress(self._state, move)

    def corrupt_copies(self) -> tuple[CorruptCopy, ...]:
        """Return the corrupt last replicas that are still serving their intact data."""
        return self._stats.corrupt_copies(self._state)

    def assignment(self, node_id: str) -> session_pb2.Assignment:
        """Build a worker's assignment as of the last applied entry, using the index."""
        return build_assignment(self._state, node_id, self._index)

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event, in the five steps of the module's docstring."""
        self._now = now
        actions: list[Action] = []
        is_published = self._is_published(event)  # Step 1
        if is_published:
            self._update_shared_state(now, event)  # Step 2
        self._collect(actions, self._membership, self._membership.on_event(now, wall, event))  # Step 3
        if is_published:
            self._publish(now, wall, event, actions)  # Step 4
        return self._finish(now, wall, actions)  # Step 5

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        self._now = now
        actions: list[Action] = []
        for controller, wake in self._wakes.items():
            # The exclusions of the balancer change on other controllers' timers, and an idle cluster has few events.
            if controller is self._balance or (wake is not None and wake <= now):
                self._collect(actions, controller, controller.on_advance(now, wall))
        return self._finish(now, wall, actions)

    def _is_published(self, event: Event) -> bool:
        """Return whether to pass an event on to the controllers other than `Membership`.

        `SessionOpened` is held back until the Welcome. Events of a session that has been replaced are not passed on.
        """
        match event:
            case SessionOpened():
                return False
            case (
                HeartbeatReceived()
                | SessionClosed()
                | GoodbyeReceived()
                | ReplicasReported()
                | StatsReported()
                | LaunchReported()
            ):
                return self._membership.is_current(event.node_id, event.session)
            case _:
                return True

    def _update_shared_state(self, now: Monotonic, event: Event) -> None:
        """Record an event in the soft state that several controllers read. No part of it depends on another."""
        if isinstance(event, HeartbeatReceived):
            self._throttle.take(event.node_id, event.heartbeat.metrics)
            if self._connectivity.take(now, self._state, event.node_id, event.heartbeat.metrics):
                self._wakes[self._balance] = now
            return
        self._reports.take(event)
        self._stats.take(now, event)
        if isinstance(event, Applied):
            self._state = event.state
            affected = self._index.take(event.state, event.changes)
            self._unsent |= affected
            if is_urgent(event.changes):
                self._urgent |= affected

    def _publish(self, now: Monotonic, wall: WallMs, event: Event, actions: list[Action]) -> None:
        """Run the controllers that an event concerns, other than `Membership`."""
        for controller in self._subscribers.get(type(event), ()):
            self._collect(actions, controller, controller.on_event(now, wall, event))
        if isinstance(event, HeartbeatReceived):
            # These two run only for a heartbeat that reports trouble, because heartbeats are so frequent.
            metrics = event.heartbeat.metrics
            if self._slow.needs_check(metrics):
                self._collect(actions, self._slow, self._slow.on_advance(now, wall))
            if metrics.unwritable_shards:
                actions += self._memory_pressure.fail_over(now, event.node_id)

    def _collect(self, actions: list[Action], controller: Controller, step: Reaction) -> None:
        actions += step.actions
        self._wakes[controller] = step.next_wake

    def _finish(self, now: Monotonic, wall: WallMs, actions: list[Action]) -> Reaction:
        """Announce the sessions that have just been welcomed, add the assignments, and order the actions."""
        for opened in self._membership.take_welcomed():
            self._unsent.add(opened.hello.node.id)
            self._urgent.add(opened.hello.node.id)
            self._sent_at.pop(opened.hello.node.id, None)
            self._reports.take(opened)
            self._publish(now, wall, opened, actions)
        assignments, send_at = self._send_assignments(now)
        dispatches = [action for action in actions if isinstance(action, Dispatch)]
        first = [action for action in actions if not isinstance(action, Dispatch)]
        deliverable = [dispatch for dispatch in dispatches if self._membership.session_of(dispatch.node_id) is not None]
        return Reaction((*first, *assignments, *deliverable), earliest(*self._wakes.values(), send_at))

    def _send_assignments(self, now: Monotonic) -> tuple[list[Action], Monotonic | None]:
        """Return the assignments that are due, and the time at which the next one is.

        They are sent together: a replica that learned of its removal before its primary would block the primary's
        writes.
        """
        if self._unsent and not self._urgent and now < self._next_send_at:
            return [], self._next_send_at
        actions: list[Action] = []
        next_at: Monotonic | None = None
        for node_id in sorted(self._unsent):
            session = self._membership.session_of(node_id)
            if session is None:
                self._unsent.discard(node_id)
                self._urgent.discard(node_id)
                continue
            sent_at = self._sent_at.get(node_id)
            pause_s = max(PAUSE_S_MIN, PAUSE_S_PER_SHARD * len(self._state.shard_index.get(node_id, ())))
            if sent_at is not None and now < sent_at + pause_s:
                next_at = earliest(next_at, Monotonic(sent_at + pause_s))
                self._urgent.add(node_id)  # Its peers receive theirs now.
                continue
            self._unsent.discard(node_id)
            self._urgent.discard(node_id)
            self._sent_at[node_id] = now
            self._next_send_at = Monotonic(now + MOVES_PAUSE_S_MIN)
            actions.append(SendAssignment(session, node_id))
        return actions, next_at
