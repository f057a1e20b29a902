"""The leader's control plane on a simulated master. It replaces server/leader.py and server/rpc/sessions.py.

It uses the real LeaderControl with all its controllers, SessionHub and batching, and follows the ordering rules of
server/leader.py. The driver around them is simulated. Controllers exist only from a successful barrier in the current
term until the leadership ends. The results of proposals that are still in flight then are ignored.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, assert_never

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.control import interface
from coordinator.core.control.batches import batches, results_of
from coordinator.core.control.event_queue import EventQueue
from coordinator.core.control.leader import LeaderControl
from coordinator.core.machine.state import Transition
from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S
from coordinator.core.raft.protocol.entry import COMMAND_BYTES_MAX
from coordinator.core.raft.protocol.proposals import PROPOSE_TIMEOUT_S
from coordinator.server.leader import BARRIER_TIMEOUT_S, WAKE_DELAY_S_MIN
from coordinator.server.rpc.sessions import SessionHub, SessionSender, _to_event

if TYPE_CHECKING:
    from tests.sim.cluster.master import Master
    from tests.sim.cluster.net import SessionStream

DIALLED = b"dial"
ACCEPTED = b"accepted"


class Leader:
    """The leader role of one master process. Invariant: `control` is None unless it is a ready leader."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self.control: LeaderControl | None = None
        self._hub = SessionHub()
        self._term = 0
        self._is_beginning = False
        self._events = EventQueue()
        self._wanted: list[interface.Propose] = []
        self._is_drain_due = False
        self._is_advance_due = False
        self._wake_at: Monotonic | None = None
        self._undecided: dict[SessionStream, list[Any]] = {}
        """Streams that wait for the controllers to start or for a Hello, with the messages received so far."""
        self._sessions: dict[SessionStream, SessionSender] = {}

    # Leadership

    def lead(self, is_leader: bool, term: int) -> None:
        """Handle the start or end of leadership."""
        self._end("this master lost leadership")
        if is_leader:
            self._term = term
            self._is_beginning = True
            self._begin(term)

    def _begin(self, term: int) -> None:
        master = self._master

        def ended(result: command_pb2.CommandResult | None, error: CoordinatorError | None) -> None:
            if not self._is_beginning or self._term != term:
                return
            if error is None:
                self._attach(term)
            else:
                master.enqueue_later(HEARTBEAT_INTERVAL_S, lambda _: again())

        def again() -> None:
            if self._is_beginning and self._term == term:
                self._begin(term)

        barrier = command_pb2.Command(cause="barrier", barrier=command_pb2.Barrier())
        master.propose(barrier, ended, BARRIER_TIMEOUT_S)

    def _attach(self, term: int) -> None:
        master = self._master
        self._is_beginning = False
        self.control = LeaderControl(
            master.consensus_now.state,
            master.cluster.config,
            interface.Tokens(),
            master.monotonic(),
            master.wall_ms(),
            random.Random(f"{master.world.seed} {master.id} term {term}"),
            leader_id=master.id,
            term=term,
            lateness=master.consensus_now.adaptive_timeout.lateness,
        )
        master.world.note(f"{master.id} controls in term {term} from {master.consensus_now.state.index}")
        self._hub.attach(self.post, self._build)
        self.post(interface.DiscoveryReported(None))
        self._is_advance_due = True
        for stream in list(self._undecided):
            self._go_on(stream)

    def _end(self, reason: str) -> None:
        self.control = None
        self._is_beginning = False
        self._events.clear()
        self._wanted.clear()
        self._wake_at = None
        self._hub.detach(self._redirect(reason))
        self._pump()
        for stream in list(self._undecided):
            self._turn_away(stream, reason)

    def _redirect(self, reason: str) -> session_pb2.Redirect:
        leader_id = self._master.consensus_now.leader_id or "" if self._master.consensus is not None else ""
        # A master's address is its name here.
        return session_pb2.Redirect(leader_id=leader_id, leader_address=leader_id, reason=reason)

    def _build(self, node_id: str) -> session_pb2.Assignment:
        assert self.control is not None
        return self.control.assignment(node_id)

    # Sessions

    def take(self, stream: SessionStream, item: Any) -> None:
        """Handle a worker's dial, message or disconnect (None)."""
        session = self._sessions.get(stream)
        if item is None:
            stream.vanish(self._master.id)
            self._undecided.pop(stream, None)
            self._finish(stream)
        elif item == DIALLED:
            stream.send(self._master.id, ACCEPTED)
            if self._is_beginning or self._hub.is_attached:
                self._undecided[stream] = []
            else:
                self._turn_away(stream, "this master is not the leader")
        elif stream in self._undecided:
            self._undecided[stream].append(item)
            if self._hub.is_attached:
                self._go_on(stream)
        elif session is not None:
            event = _to_event(session, item)
            assert event is not None
            self._hub.report(session, event)

    def _go_on(self, stream: SessionStream) -> None:
        """Start the session if its Hello has arrived."""
        items = self._undecided[stream]
        if items:
            del self._undecided[stream]
            hello, *rest = items
            session = self._hub.begin(hello.hello)
            assert session is not None
            self._sessions[stream] = session
            for item in rest:
                self.take(stream, item)

    def _turn_away(self, stream: SessionStream, reason: str) -> None:
        self._undecided.pop(stream, None)
        stream.send(self._master.id, session_pb2.OpenResponse(redirect=self._redirect(reason)))
        stream.close(self._master.id)

    def _finish(self, stream: SessionStream) -> None:
        session = self._sessions.pop(stream, None)
        if session is not None:
            self._hub.finish(session)

    def _pump(self) -> None:
        """Send the queued messages like Session.pump, but without backpressure."""
        for stream, session in list(self._sessions.items()):
            while session._outgoing:
                message = session._outgoing.pop()
                if message is None:
                    message = session_pb2.OpenResponse(assignment=self._hub.assignment(session.node_id))
                stream.send(self._master.id, message)
            if session.has_ended:
                stream.close(self._master.id)
                self._finish(stream)

    # Events and actions, as in LeaderDriver

    def on_transition(self, transition: Transition) -> None:
        """Pass an applied entry to the controllers."""
        self.post(interface.Applied(transition.state, transition.changes))

    def post(self, event: interface.Event) -> None:
        """Queue an event, or drop it if the controllers are not running."""
        if self.control is not None:
            self._events.put(event)
            self._schedule_drain()

    def _schedule_drain(self) -> None:
        if not self._is_drain_due:
            self._is_drain_due = True
            self._master.enqueue_later(0.0, lambda _: self._drain())

    def _drain(self) -> None:
        self._is_drain_due = False
        master = self._master
        for _ in range(len(self._events)):
            if self.control is None or not self._events:
                return
            event = self._events.pop()
            self._take_step(self.control.on_event(master.monotonic(), master.wall_ms(), event))
        if self._is_advance_due and self.control is not None:
            self._is_advance_due = False
            self._take_step(self.control.on_advance(master.monotonic(), master.wall_ms()))
        self._propose_wanted()
        self._pump()
        if self._events:
            self._schedule_drain()

    def _take_step(self, step: interface.Reaction) -> None:
        for action in step.actions:
            self._carry_out(action)
        if step.next_wake == self._wake_at:
            return
        self._wake_at = wake_at = step.next_wake
        if wake_at is not None:
            delay_s = max(WAKE_DELAY_S_MIN, wake_at - self._master.monotonic()) / self._master.rate
            self._master.enqueue_later(delay_s, lambda _: self._wake(wake_at))

    def _wake(self, wake_at: Monotonic) -> None:
        if self._wake_at == wake_at and self.control is not None:
            self._wake_at = None
            self._is_advance_due = True
            self._schedule_drain()

    def _carry_out(self, action: interface.Action) -> None:
        match action:
            case interface.Propose():
                self._wanted.append(action)
            case interface.SendToNode():
                if not action.message.HasField("lease_grant") or self._master.consensus_now.has_lease:
                    self._hub.send(action.session, action.message)
            case interface.SendAssignment():
                self._hub.send_assignment(action.session)
            case interface.Dispatch():
                raise AssertionError("there are no cron jobs here")
            case interface.CloseSession():
                self._hub.close(action.session, action.reason, action.final)
            case _:
                assert_never(action)

    def _propose_wanted(self) -> None:
        wanted, self._wanted = self._wanted, []
        start = 0
        for entry, count in batches([action.command for action in wanted], COMMAND_BYTES_MAX):
            self._propose(entry, wanted[start : start + count])
            start += count

    def _propose(self, entry: command_pb2.Command, actions: Sequence[interface.Propose]) -> None:
        control = self.control

        def ended(result: command_pb2.CommandResult | None, error: CoordinatorError | None) -> None:
            if control is not self.control:
                return
            results: Sequence[command_pb2.CommandResult | None] = [None] * len(actions)
            if result is not None:
                results = results_of(result, len(actions))
            for action, each in zip(actions, results, strict=True):
                self.post(interface.ProposalEnded(action.token, each, error))

        timeout_s = PROPOSE_TIMEOUT_S
        self._master.propose(entry, ended, timeout_s, is_urgent=True)
