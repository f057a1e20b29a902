"""All controllers of one leader as one machine.

Order rules
- A session speaks to the other controllers only once it is welcomed, so nothing is sent to a worker before its Welcome;
  and only while it is the worker's current one, so a session that was replaced cannot speak for the new process.
- Within a step, what membership wants comes first, assignments come before the dispatches of features.
- A worker is sent its assignment after the Welcome and whenever it has become another one. Changes that come close
  together are sent as one: the first at once, the next after a pause that grows with what the worker holds, since an
  assignment is always whole.

Membership receives every event. Other controllers receive only the event types that they subscribe to, which matters
most for heartbeats, by far the most frequent event.
"""

from __future__ import annotations

import random

from coordinator.api.v1 import session_pb2
from coordinator.config.settings import ClusterConfig
from coordinator.control.assignment import AssignmentIndex, build_assignment, is_awaited
from coordinator.control.bootstrap import BootstrapControl
from coordinator.control.feature import LeaderContext, Subscription, control_parts
from coordinator.control.interface import (
    Action,
    Applied,
    Controller,
    Dispatch,
    Event,
    GoodbyeReceived,
    HeartbeatReceived,
    LaunchReported,
    ProposalEnded,
    ReplicasReported,
    SendAssignment,
    SessionClosed,
    SessionOpened,
    StatsReported,
    Step,
    Tokens,
)
from coordinator.control.liveness import NodeLive
from coordinator.control.membership import Membership
from coordinator.control.shards.balance import BalanceControl
from coordinator.control.shards.copies import CopyControl
from coordinator.control.shards.memory_pressure import MemoryPressureControl
from coordinator.control.shards.moves import MoveControl
from coordinator.control.shards.replicas import ReplicaControl
from coordinator.control.shards.reports import FailoverHints, Reports
from coordinator.control.shards.split_merge import SplitMergeControl
from coordinator.control.shards.stalls import Stalls
from coordinator.control.shards.stats import CopyProgress, CorruptCopy, StatsTracker
from coordinator.control.shards.throttle import MoveThrottle
from coordinator.control.timers import earliest
from coordinator.machine.state import State
from coordinator.model import Monotonic, Move, Shard, WallMs
from coordinator.placement.plan import Plan

BYTES_PER_SUCCESSOR = 256
"""A wish for a new primary takes at most 75 bytes; so all of them together take a third of the largest command."""
PAUSE_S_MIN = 0.005
MOVES_PAUSE_S_MIN = 0.05
"""Where nobody waits for it: several moves go on at once, and each worker takes in all its shards with every step."""
PAUSE_S_PER_SHARD = 0.000_05
"""An assignment costs some ten microseconds per shard to build and to send; so a fifth of the leader's time at most."""
_SHARD_EVENTS = (Applied, ProposalEnded, SessionOpened, SessionClosed, ReplicasReported, StatsReported)
"""The shard controllers share replica reports, stats and stalls, so each must run after any event that updates them."""


class LeaderControl:
    """Every decision of one leader; made when it begins, from a state that shows all that was ever acknowledged."""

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
    ) -> None:
        self._state = state
        self._now = now
        self._index = AssignmentIndex(state)
        self._reports = Reports()
        self._figures = StatsTracker()
        self._membership = Membership(
            state,
            config.session,
            tokens,
            now,
            index=self._index,
            losses=FailoverHints(self._reports, config.moves, config.raft.command_bytes_max // BYTES_PER_SUCCESSOR),
            needs_discovery=config.discovery.backend == "consul",
            leader_id=leader_id,
            term=term,
        )
        stalls = Stalls()
        memory_pressure = MemoryPressureControl(
            state, config.placement, self._figures, self._membership.metrics, self._reports, tokens, now, stalls
        )
        self._throttle = MoveThrottle(config.placement)
        self._balance = BalanceControl(
            state,
            config.placement,
            tokens,
            now,
            crowded=memory_pressure.crowded,
            stalls=stalls,
            throttle=self._throttle,
        )
        self._replicas = ReplicaControl(
            state,
            self._reports,
            tokens,
            now,
            config.raft.command_bytes_max,
            self._membership.heard,
            config.placement.replica_wait_s,
        )
        self.copies = CopyControl(state, self._reports, tokens, self._membership.heard, config.placement.replica_wait_s)
        self._reshape = SplitMergeControl(state, config.placement, self._figures, tokens)
        context = LeaderContext(state, config, tokens, now, wall, rng)
        self._subscriptions = (
            Subscription(BootstrapControl(state, config, tokens, rng), (Applied, ProposalEnded)),
            Subscription(self._replicas, _SHARD_EVENTS, self._replicas.problems),
            Subscription(self.copies, (Applied, ProposalEnded, SessionOpened, ReplicasReported, StatsReported)),
            Subscription(MoveControl(state, config.moves, self._reports, tokens, now, stalls), _SHARD_EVENTS),
            Subscription(self._balance, _SHARD_EVENTS, lambda: self._throttle.problems(self._now)),
            Subscription(self._reshape, _SHARD_EVENTS, self._reshape.problems),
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
        self._awaited: set[str] = set()
        """Those of them that are to have it soon: somebody may wait for it, or the others have theirs."""
        self._sent_at: dict[str, Monotonic] = {}
        self._rests_until = now
        """No assignments before that, unless somebody waits for one."""

    # What the API and the driver ask

    def live(self, node_id: str, now: Monotonic | None = None) -> NodeLive | None:
        """What is seen of the worker; None when it never said Hello under this leader."""
        return self._membership.live(node_id, self._now if now is None else now)

    def sessions(self, now: Monotonic | None = None) -> dict[str, NodeLive]:
        """What is seen of every worker that said Hello under this leader, by id."""
        return self._membership.sessions(self._now if now is None else now)

    def metrics(self, node_id: str) -> session_pb2.NodeMetrics | None:
        """The worker's latest figures; None before its first heartbeat under this leader."""
        return self._membership.metrics(node_id)

    def plan(self) -> Plan | None:
        """The latest plan with its refusals; None before the first one."""
        return self._balance.plan()

    def problems(self) -> tuple[str, ...]:
        """What of the configuration could not be applied, and what waits for an operator; one sentence each."""
        return tuple(problem for subscription in self._subscriptions for problem in subscription.problems())

    def figure(self, shard: Shard) -> session_pb2.ShardStats | None:
        """How much is in a shard; None while its primary has not said so."""
        return self._figures.of(shard)

    def progress(self, move: Move) -> CopyProgress | None:
        """How far the copy of a move is; None where nothing is copied, or nothing is known."""
        return self._figures.progress(self._state, move)

    def corrupt_copies(self) -> tuple[CorruptCopy, ...]:
        """Shards whose last replica serves what is sound of its data."""
        return self._figures.damaged(self._state)

    def assignment(self, node_id: str) -> session_pb2.Assignment:
        """The worker's assignment as of the last entry taken in; without a scan of all shards."""
        return build_assignment(self._state, node_id, self._index)

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Step:
        """Takes an event in."""
        self._now = now
        actions: list[Action] = []
        is_published = self._is_published(event)
        if is_published and isinstance(event, HeartbeatReceived):
            self._throttle.take(now, event.node_id, event.heartbeat.metrics.write_ms)
        elif is_published:
            self._reports.take(event)
            self._figures.take(now, event)
        if isinstance(event, Applied):
            self._state = event.state
            concerned = self._index.take(event.state, event.changes)
            self._unsent |= concerned
            self._awaited |= concerned if is_awaited(event.changes) else set()
        self._keep(actions, self._membership, self._membership.on_event(now, wall, event))
        if is_published:
            self._publish(now, wall, event, actions)
        return self._finish(now, wall, actions)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Step:
        """Takes the passing of time in."""
        self._now = now
        actions: list[Action] = []
        for controller, wake in self._wakes.items():
            if wake is not None and wake <= now:
                self._keep(actions, controller, controller.on_advance(now, wall))
        return self._finish(now, wall, actions)

    def _is_published(self, event: Event) -> bool:
        """Return False for events of a session that is not yet welcomed or has been replaced."""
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

    def _publish(self, now: Monotonic, wall: WallMs, event: Event, actions: list[Action]) -> None:
        for controller in self._subscribers.get(type(event), ()):
            self._keep(actions, controller, controller.on_event(now, wall, event))

    def _keep(self, actions: list[Action], controller: Controller, step: Step) -> None:
        actions += step.actions
        self._wakes[controller] = step.next_wake

    def _finish(self, now: Monotonic, wall: WallMs, actions: list[Action]) -> Step:
        for opened in self._membership.take_welcomed():
            self._unsent.add(opened.hello.node.id)
            self._awaited.add(opened.hello.node.id)
            self._sent_at.pop(opened.hello.node.id, None)
            self._reports.take(opened)
            self._publish(now, wall, opened, actions)
        assignments, send_at = self._send_assignments(now)
        orders = [action for action in actions if isinstance(action, Dispatch)]
        first = [action for action in actions if not isinstance(action, Dispatch)]
        heard = [order for order in orders if self._membership.session_of(order.node_id) is not None]
        return Step((*first, *assignments, *heard), earliest(*self._wakes.values(), send_at))

    def _send_assignments(self, now: Monotonic) -> tuple[list[Action], Monotonic | None]:
        """Sends what may be sent now; the time at which the next may be.

        All go together: whoever has heard alone that a shard is no longer his would hold up the writes of its primary.
        """
        if self._unsent and not self._awaited and now < self._rests_until:
            return [], self._rests_until
        actions: list[Action] = []
        next_at: Monotonic | None = None
        for node_id in sorted(self._unsent):
            session = self._membership.session_of(node_id)
            if session is None:
                self._unsent.discard(node_id)
                self._awaited.discard(node_id)
                continue
            sent_at = self._sent_at.get(node_id)
            pause_s = max(PAUSE_S_MIN, PAUSE_S_PER_SHARD * len(self._index.shards_of(node_id)))
            if sent_at is not None and now < sent_at + pause_s:
                next_at = earliest(next_at, Monotonic(sent_at + pause_s))
                self._awaited.add(node_id)  # The others hear now.
                continue
            self._unsent.discard(node_id)
            self._awaited.discard(node_id)
            self._sent_at[node_id] = now
            self._rests_until = Monotonic(now + MOVES_PAUSE_S_MIN)
            actions.append(SendAssignment(session, node_id))
        return actions, next_at
