"""The worker's session with the leader, as a state machine without clocks, I/O or tasks.

Invariants:

- The lease is measured from when the worker sent the heartbeat, not from when the grant arrived, so it expires on the
  worker before it does on the leader. It survives reconnects. A new process has no lease, and Goodbye releases it.
  When the lease ends, the runs that need it are aborted.
- An assignment is applied only if its generation is above the last one this process accepted and not below the one on
  disk, so a stale master cannot roll the worker back.
- Dispatches need a lease, because a process that was paused may read stale ones from its buffers. They are held until
  the next grant and discarded with the stream. The leader resends those that are still valid.
- Errors and silence lead to a reconnect. A master can end the session permanently only with a final Farewell.
- One stream is current. Events from other streams are ignored.

To find the leader, the worker tries each master once per round without delay, starting with any redirect target. After
a failed round it backs off (50 ms doubling to 1 s, with jitter). Only a lease grant resets the backoff, so a master
that accepts and immediately disconnects cannot cause a busy loop.

A leader that is busy with many new sessions needs more time, and each abandoned handshake adds to its load. The connect
and Welcome timeouts therefore grow after a timeout, unless that could keep the worker from finding a healthy master.
They, and the number of heartbeats that may go unanswered, also grow while this worker or its leader is short of CPU.

    phase        waits for                   transitions
    WAITING      the end of the backoff      timeout -> DISCOVERING
    DISCOVERING  master addresses            MastersFound or timeout -> DIALING, or WAITING if there are none
    DIALING      a connection                StreamOpened -> HANDSHAKING; failure or timeout -> next
    HANDSHAKING  Welcome                     Welcome -> OPEN; Redirect, failure or timeout -> next;
                                             final Farewell -> ENDED (exit 1)
    OPEN         grants, assignments,        failure, Redirect, Farewell -> next;
                 dispatches                  three unanswered heartbeats, with no other message or for a lease -> next;
                                             final Farewell -> ENDED (exit 0); StopRequested -> LEAVING
    LEAVING      Farewell                    Farewell, failure or timeout -> ENDED (exit 0)
    ENDED        nothing

"next" is DIALING while the round has untried masters, otherwise WAITING. Before OPEN, StopRequested leads to ENDED.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import assert_never

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import NO_LEASE
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import OTHER_CLUSTER_ADVICE, OTHER_VERSION_ADVICE
from coordinator.common.model.slowness import SLOWDOWN_MAX, Lateness, bounded
from coordinator.common.runtime.backoff import backoff_s
from worker_agent.cluster.session.interface import (
    AbortRuns,
    Ack,
    Action,
    Apply,
    ApplyCopyDecisions,
    AssignmentApplied,
    CloseStream,
    CollectReports,
    Dial,
    End,
    Event,
    FindMasters,
    MastersFound,
    Phase,
    Received,
    ReportsReady,
    RunLaunch,
    Send,
    SendHeartbeat,
    SessionOutput,
    SessionTimeouts,
    SetClock,
    StopLaunch,
    StopRequested,
    StreamEnded,
    StreamOpened,
)
from worker_agent.cluster.session.stats import StatsFilter
from worker_agent.cluster.session.transit import DelayEstimator

PROTOCOL_VERSION = 1
TIMEOUT_FACTOR_MAX = 8
HEARTBEAT_STRETCH_MAX = 2.0
"""The most by which the heartbeat interval grows while the leader is behind with reading heartbeats."""


class SessionLease:
    """The session lease. Invariant: grants only extend it, and each expiry is reported exactly once."""

    def __init__(self) -> None:
        self.until = NO_LEASE
        """The expiry time; minus infinity if the lease was never granted or was released."""
        self._is_held = False

    def holds(self, now: Monotonic) -> bool:
        """Return whether the lease is valid at `now`."""
        return now < self.until

    def renew(self, now: Monotonic, sent_at: Monotonic, lease_s: float) -> None:
        """Extend the lease to `sent_at + lease_s`. A grant that arrives after that time has no effect."""
        self.until = max(self.until, Monotonic(sent_at + lease_s))
        self._is_held = self._is_held or self.holds(now)

    def release(self) -> bool:
        """Release the lease and return whether it was held."""
        was_held, self._is_held = self._is_held, False
        self.until = NO_LEASE
        return was_held

    def poll_expired(self, now: Monotonic) -> bool:
        """Return True on the first call after expiry."""
        if not self._is_held or self.holds(now):
            return False
        self._is_held = False
        return True

    def next_wake(self, deadline: Monotonic | None) -> Monotonic | None:
        """Return the earlier of `deadline` and the expiry of a held lease."""
        if not self._is_held or deadline is None:
            return deadline
        return min(self.until, deadline)


class WorkerSession:
    """The session state machine of one worker process.

    `node` describes the worker, including its addresses and incarnation. `cluster_id` and `generation` come from the
    stored assignment (empty and 0 without one). A cluster with a different id is rejected.
    """

    def __init__(
        self,
        node: types_pb2.Node,
        cluster_name: str,
        rng: random.Random,
        *,
        cluster_id: str = "",
        machine_labels: Mapping[str, str] | None = None,
        generation: int = 0,
        times: SessionTimeouts | None = None,
    ) -> None:
        self._node = node
        self._machine_labels = machine_labels
        self._cluster_name = cluster_name
        self._rng = rng
        self._times = times or SessionTimeouts()
        self._cluster_id = cluster_id
        self._generation_next_min = generation
        self._applied_generation = 0
        self._phase = Phase.WAITING
        self._deadline: Monotonic | None = NO_LEASE
        self._masters: tuple[str, ...] = ()
        self._round: list[str] = []
        self._tried: set[str] = set()
        self._hint = ""
        self._failed_rounds = 0
        self._timeouts: Counter[str] = Counter()
        """Number of connection attempts and handshakes that timed out since the last lease grant, by master address."""
        self._timeout_factor = 1.0
        self.lateness = Lateness()
        self._leader_slowdown = 1.0
        self.is_slow = False
        """Whether the leader has taken this worker out of the in-sync sets for being slow."""
        self._stream = 0
        self._address = ""
        self._was_granted = False
        self._leader_id = ""
        self._heartbeat_s = 0.0
        self._lease_s = 0.0
        self._sequence = 0
        self._sent: dict[int, Monotonic] = {}
        self._sequence_at_last_message = 0
        self._resend_at = NO_LEASE
        self._lease, self._delay = SessionLease(), DelayEstimator()
        self._held_dispatches: list[session_pb2.LaunchDispatch] = []
        self._stats = StatsFilter()
        self._last_problem = ""
        self._actions: list[Action] = []

    # Queries

    @property
    def phase(self) -> Phase:
        """The current connection phase."""
        return self._phase

    @property
    def leader_id(self) -> str:
        """The id of the connected leader; empty without an open session."""
        return self._leader_id if self._phase in (Phase.OPEN, Phase.LEAVING) else ""

    @property
    def heartbeat_s(self) -> float:
        """The heartbeat interval that the leader asked for; 0 before the first session."""
        return self._heartbeat_s

    @property
    def last_problem(self) -> str:
        """Why the last stream closed or failed to open; empty if none has."""
        return self._last_problem

    @property
    def lease_until(self) -> Monotonic:
        """The lease expiry; minus infinity without a lease."""
        return self._lease.until

    @property
    def cluster_id(self) -> str:
        """The cluster that this worker's data belongs to; empty before its first session."""
        return self._cluster_id

    def slowdown(self) -> float:
        """Return the factor, at least 1, for lengthening timeouts while this worker or the leader is short of CPU.

        See coordinator/common/model/slowness.py.
        """
        return max(self.lateness.slowdown(), self._leader_slowdown)

    def has_lease(self, now: Monotonic) -> bool:
        """Return whether the session lease is valid."""
        return self._lease.holds(now)

    def validate(self) -> None:
        """Assert the invariants."""
        per_lease = self._lease_s / self._heartbeat_s if self._heartbeat_s else 0
        assert len(self._sent) <= SLOWDOWN_MAX * self._times.unanswered_max + per_lease, "heartbeats are bounded"
        assert list(self._sent) == sorted(self._sent), "heartbeats are in flight in the order of their sequence"
        assert (self._deadline is None) == (self._phase is Phase.ENDED), "every phase but the last has a deadline"
        assert not self._held_dispatches or self._phase is Phase.OPEN, "held dispatches require an open session"
        assert bool(self._address) == (self._phase in (Phase.DIALING, Phase.HANDSHAKING, Phase.OPEN, Phase.LEAVING)), (
            "an address belongs to a stream"
        )

    # Inputs

    def on_event(self, now: Monotonic, event: Event) -> SessionOutput:
        """Handle an event."""
        self._abort_runs(self._lease.poll_expired(now))
        match event:
            case MastersFound(addresses):
                if addresses:
                    self._masters = tuple(dict.fromkeys(addresses))
                if self._phase is Phase.DISCOVERING:
                    self._begin_round(now)
            case StreamOpened(stream, launches):
                if self._is_current(stream) and self._phase is Phase.DIALING:
                    self._send_hello(now, launches)
            case Received(stream, response):
                if self._is_current(stream):
                    self._on_response(now, response)
            case StreamEnded(stream, code, reason):
                if self._is_current(stream):
                    self._on_stream_ended(now, code, reason)
            case AssignmentApplied(generation):
                self._applied_generation = max(self._applied_generation, generation)
                self._stats.reset()  # Another worker may have reported one of these shards in the meantime.
            case ReportsReady():
                if self._phase in (Phase.OPEN, Phase.LEAVING):
                    self._send_reports(now, event)
            case StopRequested(reason):
                self._on_stop(now, reason)
            case _:
                assert_never(event)
        return self._step()

    def on_advance(self, now: Monotonic) -> SessionOutput:
        """Handle expired timers."""
        self._abort_runs(self._lease.poll_expired(now))
        if self._deadline is not None and now >= self._deadline:
            self.lateness.note(now, self._deadline)
            match self._phase:
                case Phase.WAITING:
                    self._phase = Phase.DISCOVERING
                    self._deadline = _after(now, self._times.discovery_s)
                    self._actions.append(FindMasters())
                case Phase.DISCOVERING:
                    self._begin_round(now)
                case Phase.DIALING:
                    self._time_out(now, f"no connection to {self._address}", self._times.connect_s)
                case Phase.HANDSHAKING:
                    self._time_out(now, f"master {self._address} did not respond", self._times.welcome_s)
                case Phase.OPEN:
                    self._send_heartbeat(now)
                case Phase.LEAVING:
                    self._end(0, f"disconnected without a reply from {self._address}")
                case Phase.ENDED:
                    pass
                case _:
                    assert_never(self._phase)
        return self._step()

    def _step(self) -> SessionOutput:
        actions, self._actions = tuple(self._actions), []
        return SessionOutput(actions, self._lease.next_wake(self._deadline))

    def _abort_runs(self, has_lease_ended: bool, reason: str = "the session lease ended") -> None:
        if has_lease_ended:
            self._actions.append(AbortRuns(reason))

    def _is_current(self, stream: int) -> bool:
        return bool(self._address) and stream == self._stream

    # Finding the leader

    def _begin_round(self, now: Monotonic) -> None:
        self._round = list(self._masters)
        self._tried = set()
        self._dial_next(now)

    def _dial_next(self, now: Monotonic) -> None:
        """Dial the redirect target or the next untried master. Back off when all have been tried."""
        hint, self._hint = self._hint, ""
        candidates = [hint, *self._round] if hint else self._round
        address = next((candidate for candidate in candidates if candidate not in self._tried), "")
        if not address:
            if not self._masters:
                self._last_problem = "discovery returned no masters"
            delay_s = backoff_s(self._failed_rounds + 1, self._times.backoff_s_min, self._times.backoff_s_max)
            self._failed_rounds += 1
            # Try the redirect target first in the next round: an election may finish during the backoff.
            self._hint = hint
            self._phase = Phase.WAITING
            self._deadline = _after(now, delay_s * self._rng.uniform(0.5, 1.0))
            return
        self._tried.add(address)
        self._stream += 1
        self._address = address
        self._was_granted = False
        self._phase = Phase.DIALING
        is_best_choice = address == hint or all(self._timeouts[master] > 1 for master in self._masters)
        self._timeout_factor = min(1 + self._timeouts[address], TIMEOUT_FACTOR_MAX) if is_best_choice else 1
        self._timeout_factor = max(self._timeout_factor, self.slowdown())
        self._deadline = _after(now, self._timeout_factor * self._times.connect_s)
        self._actions.append(Dial(self._stream, address))

    def _send_hello(self, now: Monotonic, launches: Sequence[session_pb2.LaunchReport]) -> None:
        hello = session_pb2.Hello(
            node=self._node,
            cluster_name=self._cluster_name,
            protocol_version=PROTOCOL_VERSION,
            applied_generation=self._applied_generation,
            launches=launches,
            cluster_version_max=CLUSTER_VERSION,
            cluster_id=self._cluster_id,
            machine_labels=self._machine_labels,
        )
        self._phase = Phase.HANDSHAKING
        self._deadline = _after(now, self._timeout_factor * self._times.welcome_s)
        self._send(session_pb2.OpenRequest(hello=hello))

    def _time_out(self, now: Monotonic, problem: str, timeout_s: float) -> None:
        self._timeouts[self._address] += 1
        self._fail(now, f"{problem} within {self._timeout_factor * timeout_s:.3g} s")

    def _fail(self, now: Monotonic, problem: str) -> None:
        """Close the stream and try the next master."""
        self._drop_stream(problem)
        self._dial_next(now)

    def _drop_stream(self, problem: str) -> None:
        if self._was_granted:
            # After a working session, start a new round with the failed master last.
            self._round = [*(master for master in self._masters if master != self._address), self._address]
            self._tried = set()
        self._last_problem = problem
        self._actions.append(CloseStream(self._stream))
        self._address = ""
        self._leader_id = ""
        self._sent = {}
        self._held_dispatches, self._delay = [], DelayEstimator()

    # The open session

    def _on_response(self, now: Monotonic, response: session_pb2.OpenResponse) -> None:
        kind = response.WhichOneof("message")
        self._delay.observe(now, response)
        self._sequence_at_last_message = self._sequence
        if kind == "farewell":
            self._on_farewell(now, response.farewell)
        elif kind == "launch_report_ack":
            self._actions.append(Ack(response.launch_report_ack))
        elif self._phase is Phase.OPEN and kind == "launch_stop":
            self._actions.append(StopLaunch(response.launch_stop))
        elif self._phase is Phase.OPEN and kind == "copy_decisions":
            self._actions.append(ApplyCopyDecisions(response.copy_decisions))
        elif self._phase is Phase.LEAVING:
            return
        elif kind == "redirect":
            self._hint = response.redirect.leader_address
            self._fail(now, f"master {self._address} redirects: {response.redirect.reason or 'not the leader'}")
        elif self._phase is Phase.HANDSHAKING and kind == "welcome":
            self._on_welcome(now, response.welcome)
        elif self._phase is Phase.OPEN and kind == "lease_grant":
            self._on_grant(now, response.lease_grant)
        elif self._phase is Phase.OPEN and kind == "assignment":
            self._on_assignment(response.assignment)
        elif self._phase is Phase.OPEN and kind == "launch_dispatch":
            if self.has_lease(now):
                self._actions.append(RunLaunch(response.launch_dispatch))
            else:
                self._held_dispatches.append(response.launch_dispatch)
        elif kind is not None:
            # An unknown message from a newer master has kind None and is ignored.
            self._fail(now, f"master {self._address} sent {kind} while the session was {self._phase.value}")

    def _on_welcome(self, now: Monotonic, welcome: session_pb2.Welcome) -> None:
        if not (welcome.heartbeat_s > 0 and welcome.session_lease_s >= welcome.heartbeat_s):
            offer = f"a lease of {welcome.session_lease_s:g} s with a heartbeat every {welcome.heartbeat_s:g} s"
            self._fail(now, f"master {self._address} offers {offer}")
            return
        if self._cluster_id and welcome.cluster_id and welcome.cluster_id != self._cluster_id:
            problem = f"this worker's data belongs to cluster {self._cluster_id}"
            self._end(1, f"{problem}, master {self._address} to cluster {welcome.cluster_id}; {OTHER_CLUSTER_ADVICE}")
            return
        self._cluster_id = welcome.cluster_id or self._cluster_id
        self._leader_id = welcome.leader_id
        self._heartbeat_s = welcome.heartbeat_s
        self._lease_s = welcome.session_lease_s
        self._sequence = self._sequence_at_last_message = 0
        self._phase = Phase.OPEN
        self._stats.reset()
        self._actions.append(CollectReports(everything=True))
        self._resend_at = _after(now, self._times.resend_s)
        self._send_heartbeat(now)

    def _send_heartbeat(self, now: Monotonic) -> None:
        # While other messages arrive, the grants are probably behind them, and reconnecting would only add load.
        # Wait for as long as a grant could still give a lease, even if the worker has none now.
        unanswered_max = round(self.slowdown() * self._times.unanswered_max)
        is_silent = self._sequence - self._sequence_at_last_message >= unanswered_max
        is_too_late = now >= min(self._sent.values(), default=now) + self._lease_s
        if len(self._sent) >= unanswered_max and (is_silent or is_too_late):
            self._fail(now, f"leader {self._address} left {len(self._sent)} heartbeats unanswered")
            return
        if now >= self._resend_at:
            self._actions.append(CollectReports(everything=False))
            self._resend_at = _after(now, self._times.resend_s)
        interval_s = self._heartbeat_interval_s()
        self._sequence += 1
        self._sent[self._sequence] = now
        heartbeat = session_pb2.Heartbeat(sequence=self._sequence, applied_generation=self._applied_generation)
        if (slowdown := self.lateness.slowdown()) > 1:
            heartbeat.metrics.slowdown = slowdown
        self._actions.append(SendHeartbeat(self._stream, heartbeat))
        self._deadline = _after(now, interval_s)

    def _heartbeat_interval_s(self) -> float:
        """Return the time from the heartbeat that is about to be sent to the next one.

        A leader that is short of CPU may read heartbeats more slowly than they are sent. Each then waits longer than
        the last, until its grant comes too late to give a lease. Fewer are sent in that case. The leader's timeouts are
        longer by its slowdown, so it does not suspect the worker. A silent leader is given up as soon as before.
        """
        is_answering = self._sequence_at_last_message == self._sequence
        if is_answering and len(self._sent) >= self._times.unanswered_max:
            return self._heartbeat_s * min(self._leader_slowdown, HEARTBEAT_STRETCH_MAX)
        return self._heartbeat_s

    def _on_grant(self, now: Monotonic, grant: session_pb2.LeaseGrant) -> None:
        sequence = grant.heartbeat_sequence
        sent_at = self._sent.get(sequence)
        if sent_at is None:
            return
        if grant.leader_unix_ms:
            self._actions.append(SetClock(grant.leader_unix_ms, sent_at))
        self._lease.renew(now, sent_at, self._lease_s)
        self._sent = {number: at for number, at in self._sent.items() if number > sequence}
        self._failed_rounds, self._leader_slowdown = 0, bounded(grant.slowdown)
        self.is_slow = grant.is_slow
        self._timeouts.clear()
        self._was_granted = True
        if self.has_lease(now):
            self._actions.extend(RunLaunch(dispatch) for dispatch in self._held_dispatches)
            self._held_dispatches = []

    def _on_assignment(self, assignment: session_pb2.Assignment) -> None:
        if assignment.generation < self._generation_next_min:
            return
        self._generation_next_min = assignment.generation + 1
        self._actions.append(Apply(assignment, self._cluster_id))

    def _send_reports(self, now: Monotonic, reports: ReportsReady) -> None:
        if reports.stats is not None:
            reports = replace(reports, stats=self._stats.changes(now, reports.stats))
        for request in reports.requests():
            self._send(request)

    def _send(self, request: session_pb2.OpenRequest) -> None:
        self._actions.append(Send(self._stream, request))

    # Shutdown

    def _on_stream_ended(self, now: Monotonic, code: str, reason: str) -> None:
        if self._phase is Phase.LEAVING:
            self._end(0, f"left; {self._address} closed the session")
        elif code == "UNIMPLEMENTED":
            self._fail(now, f"{self._address} serves no sessions of this version; {OTHER_VERSION_ADVICE}")
        elif self._phase is Phase.DIALING:
            self._fail(now, reason or code)
        else:
            self._fail(now, f"session with {self._address} ended: {reason or code}")

    def _on_farewell(self, now: Monotonic, farewell: session_pb2.Farewell) -> None:
        reason = farewell.reason or "no reason given"
        if self._phase is Phase.LEAVING:
            self._end(0, f"left: {reason}")
        elif not farewell.final:
            self._fail(now, f"leader {self._address} ended the session: {reason}")
        elif self._phase is Phase.OPEN:
            self._end(0, f"the masters closed the session permanently: {reason}")
        else:
            self._end(1, f"master {self._address} refuses this worker: {reason}")

    def _on_stop(self, now: Monotonic, reason: str) -> None:
        if self._phase is Phase.OPEN:
            # After Goodbye the leader may reassign everything, so release the lease first.
            self._abort_runs(self._lease.release(), reason)
            self._held_dispatches = []
            self._phase = Phase.LEAVING
            self._deadline = _after(now, self._times.farewell_s)
            self._send(session_pb2.OpenRequest(goodbye=session_pb2.Goodbye(reason=reason)))
        elif self._phase is not Phase.LEAVING:
            self._end(0, "stopped without an open session")

    def _end(self, exit_status: int, reason: str) -> None:
        if self._phase is Phase.ENDED:
            return
        if self._address:
            self._drop_stream(reason)
        self._abort_runs(self._lease.release(), reason)
        self._phase = Phase.ENDED
        self._deadline = None
        self._actions.append(End(exit_status, reason))


def _after(now: Monotonic, seconds: float) -> Monotonic:
    return Monotonic(now + seconds)
