"""Worker membership: sessions, leases, admission and failure detection.

Invariants
1. No worker holds a lease once it is DOWN. A lease is granted only to the incarnation in the replicated record, only
   while it is JOINING, ACTIVE or DRAINING, and never after its expiry was proposed. Unless the worker sent a Goodbye,
   `ExpireNode` is proposed no earlier than `session_lease_s * LEASE_MARGIN` after the last grant. The margin covers
   clock drift. As in Gray and Cheriton (1989), the holder counts from its request and the grantor from its response.
2. A new leader does not know its predecessor's grants, so it assumes that every worker received one when it took over.
   It suspects a worker that has not connected after `2 * suspect_s`: one interval to find the new leader, plus the
   usual timeout. A large fleet needs longer, so the leader also waits until no worker has reconnected for `suspect_s`,
   but never longer than under damping.
3. A leader stall is not a worker failure. If this controller wakes more than `suspect_s / 4` late, heartbeats may be
   waiting unread, so it suspends failure detection for `suspect_s / 2`.
4. Discovery gates only the first admission. With Consul, a new worker waits until Consul is reachable and reports it
   healthy. After that, only the session matters, also when the worker returns from a restart or an expired lease.
5. Overload is not failure. While many workers are late at once, both timeouts are longer (damping.py).
6. Stateless workers have longer heartbeat and suspicion timers (`SessionSettings.for_worker`), but the same lease.
7. Slow is not dead. Both deadlines are later while the worker's or the leader's timers run late (slowness.py).
   Separately, the suspicion timeout doubles, once, after a suspicion that the worker has refuted.
8. Only a worker that supports the cluster version, and has no data of another cluster, is registered or has a session.

If two processes use one id, the newest Hello wins, so restarts take effect immediately. The exception is an older
process that is still responsive at a different gRPC address. That is a misconfiguration, so the newcomer is refused and
may retry. A restart on a new port is accepted, because the old stream closes with its process. A half-open stream after
a power failure delays it by `suspect_s`.

Session lifecycle: Hello -> RegisterNode if the record differs -> Welcome and assignment -> heartbeats and grants ->
ActivateNode. A planned stop adds SetNodeStopping, and then a Goodbye. The session ends with a Farewell when the record
is DOWN, LEFT, removed, or has another incarnation. A DOWN worker may reconnect and register again.
"""

from __future__ import annotations

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.config.settings import SessionSettings
from coordinator.common.model import Monotonic, Node, NodeState, WallMs
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.model.slowness import Lateness, bounded
from coordinator.core.control.assignment import AssignmentIndex
from coordinator.core.control.damping import SLOWDOWN, Damping
from coordinator.core.control.foreign_workers import ForeignWorkers
from coordinator.core.control.interface import (
    Action,
    Applied,
    CloseSession,
    DiscoveryReported,
    Event,
    GoodbyeReceived,
    HeartbeatReceived,
    LaunchReported,
    ProposalEnded,
    Reaction,
    ReplicasReported,
    SendToNode,
    SessionClosed,
    SessionOpened,
    StatsReported,
    Tokens,
)
from coordinator.core.control.liveness import (
    ADMITTED,
    REGISTERED,
    LivenessRecord,
    NodeLive,
    close_reason,
    cluster_problem,
    describe_silence,
    hello_problem,
    responsive_workers,
    supported_version,
    version_problem,
)
from coordinator.core.control.proposals import ProposalOutcome, Proposals
from coordinator.core.control.shards.reports import FailoverHints
from coordinator.core.control.timers import Timers, earliest
from coordinator.core.machine.state import NodeChanged, State

Decision = tuple[command_pb2.Command | None, Monotonic | None]
"""The command to propose for a worker, and when to reconcile it next."""
STARVED_SLOWDOWN = 2.0


class Membership:
    """Manages the workers' sessions and leases, and proposes to register, activate, suspect or expire workers.

    It re-evaluates a worker when an event affects it or its timer fires.
    """

    def __init__(
        self,
        state: State,
        settings: SessionSettings,
        tokens: Tokens,
        now: Monotonic,
        *,
        index: AssignmentIndex,
        losses: FailoverHints,
        needs_discovery: bool,
        leader_id: str = "",
        term: int = 0,
        lateness: Lateness | None = None,
    ) -> None:
        self._state = state
        self._settings = settings
        self._proposals = Proposals("membership", tokens)
        self._index = index
        self._losses = losses
        self._needs_discovery = needs_discovery
        self._leader_id = leader_id
        self._term = term
        self._lateness = lateness or Lateness()
        """How late this master's timers fire. Its Raft node measures that across terms."""
        self._elected_at = now
        self._last_reconnect_at = now
        """When a worker process that an earlier leader registered most recently reconnected to this leader."""
        self._healthy: frozenset[str] | None = None
        self._liveness: dict[str, LivenessRecord] = {}
        self._welcomed: list[SessionOpened] = []
        self._timers = Timers[str]()
        self._planned_wake: Monotonic | None = None
        self._detection_resumes_at = now
        self.damping = Damping(settings, self.responsive)
        self.foreign_workers = ForeignWorkers()
        for node_id in state.nodes:
            self._timers.set(node_id, now)

    # Queries

    def live(self, node_id: str, now: Monotonic) -> NodeLive | None:
        """Return a worker's session status, or None if it has not connected in this term."""
        liveness = self._liveness.get(node_id)
        if liveness is None:
            return None
        return NodeLive(
            connected=liveness.welcomed,
            heartbeat_age_s=None if liveness.heartbeat_at is None else now - liveness.heartbeat_at,
            metrics=liveness.metrics,
        )

    def sessions(self, now: Monotonic) -> dict[str, NodeLive]:
        """Return the session status of every worker that has connected in this term."""
        views = {node_id: self.live(node_id, now) for node_id in sorted(self._liveness)}
        return {node_id: view for node_id, view in views.items() if view is not None}

    def responsive(self, now: Monotonic) -> frozenset[str]:
        """Return the workers with an open session and a recent heartbeat."""
        return responsive_workers(self._liveness, now, self._settings)

    def metrics(self, node_id: str) -> session_pb2.NodeMetrics | None:
        """Return a worker's latest metrics, or None before its first heartbeat in this term."""
        liveness = self._liveness.get(node_id)
        return liveness.metrics if liveness is not None and liveness.heartbeat_at is not None else None

    def extra_s(self, now: Monotonic, node_id: str, timeout_s: float) -> float:
        """Return the seconds to add to a timeout of `timeout_s` that waits for a worker (invariant 7).

        The result is 0 unless the worker's or the leader's timers run late, or the worker was wrongly suspected.
        """
        slowdown, pause_s = self._lateness.slowdown(), 0.0
        if (liveness := self._liveness.get(node_id)) is not None:
            slowdown = max(slowdown, bounded(liveness.metrics.slowdown))
            if (factor := liveness.wrong_suspicions.slowdown(now)) > 1:
                pause_s = factor * self._settings.for_worker(liveness.node.is_stateless).suspect_s
        return max(slowdown * timeout_s, pause_s) - timeout_s

    def starved(self) -> list[str]:
        """Return the ids of the daemons that are short of CPU, among this leader and the admitted shard workers."""
        slowdowns = {self._leader_id: self._lateness.slowdown()}
        for name, liveness in self._liveness.items():
            if (record := self._state.nodes.get(name)) and record.state in ADMITTED and not record.is_stateless:
                slowdowns[name] = liveness.metrics.slowdown
        return sorted(name for name, slowdown in slowdowns.items() if slowdown >= STARVED_SLOWDOWN)

    def supported_versions(self) -> dict[str, int]:
        """Return the highest cluster version of each registered worker. Until it connects, assume the current one."""
        versions = {}
        for record in self._state.nodes.values():
            liveness = self._liveness.get(record.id)
            if record.state in REGISTERED:
                hello = liveness.opened.hello if liveness else None
                versions[record.id] = supported_version(hello) if hello else self._state.cluster_version
        return versions

    def session_of(self, node_id: str) -> int | None:
        """Return the id of the worker's open session, or None unless the leader has accepted one with a Welcome."""
        liveness = self._liveness.get(node_id)
        return liveness.session if liveness is not None and liveness.welcomed else None

    def is_current(self, node_id: str, session: int) -> bool:
        """Return whether this is the worker's current session. Messages from any other must be ignored."""
        liveness = self._liveness.get(node_id)
        return liveness is not None and liveness.session == session

    def take_welcomed(self) -> list[SessionOpened]:
        """Return and clear the sessions welcomed since the last call."""
        welcomed, self._welcomed = self._welcomed, []
        return welcomed

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        self._detect_stall(now)
        actions: list[Action] = []
        match event:
            case Applied():
                actions += self._on_applied(now, event)
            case SessionOpened():
                actions += self._on_opened(now, event)
            case SessionClosed():
                if self.is_current(event.node_id, event.session):
                    liveness = self._liveness[event.node_id]
                    liveness.session, liveness.welcomed = None, False
                    actions += self._reconcile(now, event.node_id)
            case HeartbeatReceived():
                actions += self._on_heartbeat(now, event)
            case GoodbyeReceived():
                if self.is_current(event.node_id, event.session):
                    liveness = self._liveness[event.node_id]
                    liveness.last_seen_at, liveness.goodbye = now, event.reason or "it was stopped"
                    actions += self._reconcile(now, event.node_id)
            case ReplicasReported() | StatsReported() | LaunchReported():
                if self.is_current(event.node_id, event.session):
                    self._liveness[event.node_id].last_seen_at = now
            case DiscoveryReported():
                if event.healthy != self._healthy:
                    self._healthy = event.healthy
                    actions += self._reconcile_all(now)
            case ProposalEnded():
                actions += self._on_ended(now, event)
        return self._step(now, actions)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        self._detect_stall(now)
        return self._step(now, [])

    def _step(self, now: Monotonic, actions: list[Action]) -> Reaction:
        for node_id in self._timers.take_due(now):
            actions += self._reconcile(now, node_id)
        self._planned_wake = self._timers.next_wake()
        return Reaction(tuple(actions), self._planned_wake)

    def _detect_stall(self, now: Monotonic) -> None:
        suspect_s = self._settings.suspect_s
        if self._planned_wake is not None and now - self._planned_wake > suspect_s / 4:
            self._detection_resumes_at = Monotonic(now + suspect_s / 2)

    # Events

    def _on_applied(self, now: Monotonic, event: Applied) -> list[Action]:
        was_bootstrapped = bool(self._state.cluster_id)
        is_upgraded = event.state.cluster_version != self._state.cluster_version
        self._state = event.state
        if is_upgraded or (not was_bootstrapped and event.state.cluster_id):
            return self._reconcile_all(now)
        actions: list[Action] = []
        for change in event.changes:
            if isinstance(change, NodeChanged):
                node = change.after or change.before
                if (before := change.before) and before.is_suspect and change.after and change.after.is_serving:
                    if (liveness := self._liveness.get(before.id)) and liveness.is_record_of(before):
                        liveness.wrong_suspicions.note(now)
                actions += self._reconcile(now, node.id) if node is not None else []
        return actions

    def _on_opened(self, now: Monotonic, event: SessionOpened) -> list[Action]:
        if refusal := self._refuse_if_foreign(now, event):
            return refusal
        node_id = event.hello.node.id
        older = self._liveness.get(node_id)
        problem = hello_problem(now, older, event.hello, self._settings)
        if problem:
            return [CloseSession(event.session, problem)]
        actions: list[Action] = []
        if older is not None and older.session is not None:
            actions.append(CloseSession(older.session, f"worker {node_id} opened a newer session"))
        same_process = older is not None and older.incarnation == event.hello.node.incarnation
        self._liveness[node_id] = LivenessRecord(
            opened=event,
            last_seen_at=now,
            granted_at=older.granted_at if older is not None else None,
            session=event.session,
            metrics=older.metrics if older is not None else session_pb2.NodeMetrics(),
            # The expiry may already be in the log, so keep the flag until the outcome is known.
            is_expiring=older is not None and same_process and older.is_expiring,
        )
        if older is not None and same_process:
            self._liveness[node_id].wrong_suspicions = older.wrong_suspicions
        if older is None and self._liveness[node_id].is_record_of(self._state.nodes.get(node_id)):
            self._last_reconnect_at = now
        return actions + self._reconcile(now, node_id)

    def _refuse_if_foreign(self, now: Monotonic, opened: SessionOpened) -> list[Action]:
        """Close the session of a worker whose data belongs to another cluster."""
        problem = cluster_problem(opened.hello, self._state.cluster_id)
        if not problem:
            return []
        self.foreign_workers.note(now, opened.hello)
        return [CloseSession(opened.session, problem, final=True)]

    def _on_heartbeat(self, now: Monotonic, event: HeartbeatReceived) -> list[Action]:
        if not self.is_current(event.node_id, event.session):
            return []
        liveness = self._liveness[event.node_id]
        is_first = liveness.heartbeat_at is None
        liveness.last_seen_at = liveness.heartbeat_at = now
        liveness.metrics = event.heartbeat.metrics
        record = self._state.nodes.get(event.node_id)
        actions: list[Action] = []
        if self._may_grant(liveness, record):
            liveness.granted_at = now
            grant = session_pb2.LeaseGrant(heartbeat_sequence=event.heartbeat.sequence)
            if (slowdown := self._lateness.slowdown()) > 1:
                grant.slowdown = slowdown
            grant.is_slow = record is not None and record.is_slow
            actions.append(SendToNode(event.session, session_pb2.OpenResponse(lease_grant=grant)))
        is_settled = record is not None and record.state in ADMITTED and not record.is_suspect
        if is_first or not is_settled or liveness.metrics.is_stopping:
            actions += self._reconcile(now, event.node_id)
        return actions

    def _may_grant(self, liveness: LivenessRecord, record: Node | None) -> bool:
        if not liveness.welcomed or liveness.is_expiring or liveness.goodbye is not None:
            return False
        return liveness.is_record_of(record) and record is not None and record.state in REGISTERED

    def _on_ended(self, now: Monotonic, event: ProposalEnded) -> list[Action]:
        ended = self._proposals.end(now, event)
        if ended is None:
            return []
        liveness = self._liveness.get(ended.subject)
        if liveness is None:
            return self._reconcile(now, ended.subject)
        was_registering, liveness.is_registering = liveness.is_registering, False
        if ended.outcome in (ProposalOutcome.REFUSED, ProposalOutcome.STALE, ProposalOutcome.NOT_APPLIED):
            liveness.is_expiring = False
        if was_registering and ended.outcome is ProposalOutcome.APPLIED:
            liveness.registered = True
        if was_registering and ended.outcome is ProposalOutcome.REFUSED and liveness.session is not None:
            session, liveness.session = liveness.session, None
            return [CloseSession(session, ended.reason), *self._reconcile(now, ended.subject)]
        return self._reconcile(now, ended.subject)

    # Decisions

    def _reconcile_all(self, now: Monotonic) -> list[Action]:
        known = sorted({*self._liveness, *self._state.nodes})
        return [action for node_id in known for action in self._reconcile(now, node_id)]

    def _reconcile(self, now: Monotonic, node_id: str) -> list[Action]:
        """Return the actions that a worker needs now, and reset its timer. Safe to call at any time."""
        if not self._state.cluster_id:
            return []
        record = self._state.nodes.get(node_id)
        liveness = self._liveness.get(node_id)
        if liveness is not None and (record is None or record.state not in REGISTERED):
            liveness.is_expiring = False
        actions = self._update_session(now, liveness, record)
        command, due = self._decide(now, record, liveness)
        if command is not None and (retry_at := self._throttle_failover(now, node_id, command)) is not None:
            due = retry_at
        elif command is not None:
            actions += self._propose(now, node_id, liveness, command)
            due = earliest(due, self._proposals.free_at(now, self._state.index, node_id))
        self._timers.set(node_id, due)
        if record is None and liveness is not None and liveness.session is None:
            del self._liveness[node_id]
            self._proposals.forget(node_id)
        return actions

    def _throttle_failover(self, now: Monotonic, node_id: str, command: command_pb2.Command) -> Monotonic | None:
        """Return when to try again if the command is a failover that exceeds the rate limit."""
        is_loss = command.WhichOneof("operation") in ("suspect_node", "expire_node")
        if is_loss and node_id in self._state.shard_index and self._proposals.is_free(now, self._state.index, node_id):
            return self.damping.reserve_failover(now)
        return None

    def _propose(
        self, now: Monotonic, node_id: str, liveness: LivenessRecord | None, command: command_pb2.Command
    ) -> list[Action]:
        if not self._proposals.is_free(now, self._state.index, node_id):
            return []
        is_crash = liveness is not None and liveness.has_crashed(self._state.nodes.get(node_id))
        held = self._index.shards_of(node_id)
        responsive = self.responsive(now) if held else frozenset()
        self._losses.fill(command, self._state, held, node_id, responsive, is_crash=is_crash)
        proposed = self._proposals.propose(now, self._state.index, node_id, command)
        if proposed and liveness is not None:
            liveness.is_registering = command.HasField("register_node")
            liveness.is_expiring |= command.HasField("expire_node") or command.HasField("leave_node")
        return list(proposed)

    def _update_session(self, now: Monotonic, liveness: LivenessRecord | None, record: Node | None) -> list[Action]:
        """Welcome a session once its worker is registered, and close it when the registration ends."""
        if liveness is None or liveness.session is None:
            return []
        session = liveness.session
        if problem := version_problem(liveness.opened.hello, self._state.cluster_version):
            liveness.session, liveness.welcomed = None, False
            return [CloseSession(session, problem, final=True)]
        if not liveness.welcomed:
            # A session that opened before the bootstrap had no cluster id to be compared with.
            if refusal := self._refuse_if_foreign(now, liveness.opened):
                liveness.session = None
                return refusal
            if liveness.must_register(record) or liveness.is_expiring:
                return []
            liveness.welcomed = True
            self._welcomed.append(liveness.opened)
            self.foreign_workers.forget(liveness.node.id)
            welcome = session_pb2.Welcome(
                leader_id=self._leader_id,
                term=self._term,
                heartbeat_s=self._settings.for_worker(liveness.node.is_stateless).heartbeat_s,
                session_lease_s=self._settings.session_lease_s,
                cluster_id=self._state.cluster_id,
            )
            return [SendToNode(session, session_pb2.OpenResponse(welcome=welcome))]
        reason, final = close_reason(liveness, record)
        if not reason:
            return []
        liveness.session, liveness.welcomed = None, False
        return [CloseSession(session, reason, final)]

    def _decide(self, now: Monotonic, record: Node | None, liveness: LivenessRecord | None) -> Decision:
        if liveness is not None and liveness.session is not None and not liveness.welcomed:
            if liveness.must_register(record):
                return command_pb2.Command(register_node=command_pb2.RegisterNode(node=liveness.node)), None
        if record is None or record.state not in REGISTERED:
            return None, None
        if liveness is not None and liveness.is_record_of(record):
            if liveness.goodbye is not None:
                return self._shutdown_command(record, liveness.goodbye), None
            if liveness.is_expiring:
                return _expire(record, "session lease expired"), None
            if self._may_activate(now, record, liveness):
                activate = command_pb2.ActivateNode(node_id=record.id, incarnation=record.incarnation)
                return command_pb2.Command(activate_node=activate), None
            if self._has_begun_to_stop(record, liveness):
                stopping = command_pb2.SetNodeStopping(node_id=record.id, incarnation=record.incarnation)
                return command_pb2.Command(set_node_stopping=stopping), None
        return self._detect_failure(now, record, liveness)

    def _shutdown_command(self, record: Node, reason: str) -> command_pb2.Command:
        """Return LeaveNode for a fully drained worker, and an immediate ExpireNode for any other."""
        if record.state is NodeState.DRAINING and self._index.holds_nothing(record.id):
            leave = command_pb2.LeaveNode(node_id=record.id, incarnation=record.incarnation)
            return command_pb2.Command(leave_node=leave)
        command = _expire(record, f"stopped: {reason}")
        command.expire_node.is_clean = True
        return command

    def _has_begun_to_stop(self, record: Node, liveness: LivenessRecord) -> bool:
        """Return whether the worker reports a planned stop that must be recorded. An instance has no jobs to move."""
        is_news = liveness.metrics.is_stopping and not record.is_stopping and not record.is_stateless
        # Until this session's first heartbeat, the metrics may be those of the worker's previous process.
        return is_news and liveness.heartbeat_at is not None and self._state.cluster_version >= 2

    def _may_activate(self, now: Monotonic, record: Node, liveness: LivenessRecord) -> bool:
        if not liveness.welcomed or liveness.heartbeat_at is None:
            return False
        if now - liveness.heartbeat_at >= self._settings.for_worker(record.is_stateless).suspect_s:
            return False
        if self._needs_discovery and record.awaits_first_admission:
            return self._healthy is not None and record.id in self._healthy
        return record.state is NodeState.JOINING or record.is_suspect

    def _deadlines(
        self, record: Node, liveness: LivenessRecord | None, slowdown: int = 1
    ) -> tuple[Monotonic, Monotonic]:
        """Return the times at which a worker that stays silent becomes suspect and expires."""
        settings = self._settings.for_worker(record.is_stateless)
        grace_s = 2 * settings.suspect_s
        reconnecting_until = min(self._last_reconnect_at + settings.suspect_s, self._elected_at + SLOWDOWN * grace_s)
        suspect_at = max(self._elected_at + slowdown * grace_s, reconnecting_until)
        leased_at: float = self._elected_at
        if liveness is not None:
            if liveness.is_record_of(record):
                suspect_at = liveness.last_seen_at + slowdown * settings.suspect_s
                leased_at = max(leased_at, liveness.last_seen_at)
            leased_at = max(leased_at, liveness.granted_at or leased_at)
        expire_at = leased_at + slowdown * settings.session_lease_s * LEASE_MARGIN
        suspect_at = max(suspect_at, self._detection_resumes_at)
        return Monotonic(suspect_at), Monotonic(max(expire_at, suspect_at))

    def _detect_failure(self, now: Monotonic, record: Node, liveness: LivenessRecord | None) -> Decision:
        """Suspect or expire a worker whose deadline has passed."""
        suspect_at, expire_at = self._deadlines(record, liveness)
        if now >= suspect_at:
            self.damping.check(now, self._state)
            if liveness is not None:
                liveness.wrong_suspicions.renew(now)
            is_damped = self.damping.is_active(now)
            extra_s = self.extra_s(now, record.id, self._settings.for_worker(record.is_stateless).suspect_s)
            if is_damped or extra_s:
                # Check again soon, so that the delay lasts for as long as its cause does.
                recheck_at = now + self._settings.suspect_s
                deadlines = self._deadlines(record, liveness, SLOWDOWN if is_damped else 1)
                suspect_at, expire_at = (Monotonic(min(at + extra_s, recheck_at)) for at in deadlines)
        silence = describe_silence(now, self._elected_at, record, liveness)
        if now >= expire_at:
            return _expire(record, f"session lease expired; {silence}"), None
        if record.state in ADMITTED and not record.is_suspect:
            if now < suspect_at:
                return None, suspect_at
            suspect = command_pb2.SuspectNode(node_id=record.id, incarnation=record.incarnation, reason=silence)
            return command_pb2.Command(suspect_node=suspect), expire_at
        return None, expire_at


def _expire(record: Node, reason: str) -> command_pb2.Command:
    expire = command_pb2.ExpireNode(node_id=record.id, incarnation=record.incarnation, reason=reason)
    return command_pb2.Command(expire_node=expire)
