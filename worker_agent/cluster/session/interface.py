"""Events and actions exchanged between the session state machine (machine.py) and its driver (driver.py)."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass, replace

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Monotonic


class Phase(enum.Enum):
    """The connection phase. machine.py has the transition table."""

    WAITING = "waiting"
    DISCOVERING = "discovering"
    DIALING = "dialing"
    HANDSHAKING = "handshaking"
    OPEN = "open"
    LEAVING = "leaving"
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class SessionTimeouts:
    """Worker-local timeouts. Cluster-wide ones arrive in the Welcome."""

    discovery_s: float = 1.0
    """How long to wait for discovery before using the last known masters."""
    connect_s: float = 0.75
    """Connect timeout. Half of `suspect_s`, so that one frozen master does not make the worker suspect."""
    welcome_s: float = 2.0
    """Longest wait for a Welcome; the leader may commit the registration first."""
    farewell_s: float = 2.0
    """Longest wait for the Farewell after a Goodbye."""
    backoff_s_min: float = 0.05
    backoff_s_max: float = 1.0
    unanswered_max: int = 3
    """Unanswered heartbeats before leaving a silent leader. A count, not a duration, so that a worker that was paused
    reads its pending messages first."""
    resend_s: float = 5.0
    """Interval for resending unacknowledged launch reports."""

    def slowed(self, factor: float) -> SessionTimeouts:
        """Return timeouts that reconnect `factor` times more slowly. Each attempt costs a TLS handshake."""
        return replace(
            self,
            connect_s=factor * self.connect_s,
            welcome_s=factor * self.welcome_s,
            backoff_s_min=factor * self.backoff_s_min,
            backoff_s_max=factor * self.backoff_s_max,
        )


# Events


@dataclass(frozen=True, slots=True)
class MastersFound:
    """The masters' gRPC addresses (host:port), with the leader first if known."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A stream connected. `launches` are the unacknowledged reports to include in the Hello."""

    stream: int
    launches: tuple[session_pb2.LaunchReport, ...] = ()


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived on a stream."""

    stream: int
    response: session_pb2.OpenResponse


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """A stream could not be opened, broke, or was closed by the master. `code` is the name of its gRPC status."""

    stream: int
    code: str
    reason: str


@dataclass(frozen=True, slots=True)
class AssignmentApplied:
    """An assignment has been persisted and applied."""

    generation: int


@dataclass(frozen=True, slots=True)
class ReportsReady:
    """Reports to send, in order, if a session is open; otherwise the next Welcome asks for them again."""

    replicas: tuple[session_pb2.ReplicaReport, ...] = ()
    launches: tuple[session_pb2.LaunchReport, ...] = ()
    stats: session_pb2.ShardStatsReport | None = None

    def requests(self) -> Iterator[session_pb2.OpenRequest]:
        """Yield the messages that carry these reports."""
        if self.replicas:
            yield session_pb2.OpenRequest(replica_reports=session_pb2.ReplicaReports(reports=self.replicas))
        for launch in self.launches:
            yield session_pb2.OpenRequest(launch_report=launch)
        if self.stats is not None:
            yield session_pb2.OpenRequest(shard_stats=self.stats)


@dataclass(frozen=True, slots=True)
class StopRequested:
    """The worker is shutting down. `reason` is shown to operators."""

    reason: str


Event = MastersFound | StreamOpened | Received | StreamEnded | AssignmentApplied | ReportsReady | StopRequested

# Actions


@dataclass(frozen=True, slots=True)
class FindMasters:
    """Look up the masters' addresses through service discovery. The driver answers with MastersFound."""


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a stream to a master; answer with StreamOpened or StreamEnded."""

    stream: int
    address: str


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close a stream and ignore its remaining events."""

    stream: int


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on a stream."""

    stream: int
    request: session_pb2.OpenRequest


@dataclass(frozen=True, slots=True)
class SendHeartbeat:
    """Add metrics and known launches to the heartbeat and send it now: the lease is measured from this moment."""

    stream: int
    heartbeat: session_pb2.Heartbeat


@dataclass(frozen=True, slots=True)
class CollectReports:
    """Answer with ReportsReady: unacknowledged launch reports and, if `everything`, all replica reports."""

    everything: bool


@dataclass(frozen=True, slots=True)
class Apply:
    """Persist and apply an assignment; answer with AssignmentApplied."""

    assignment: session_pb2.Assignment
    cluster_id: str


@dataclass(frozen=True, slots=True)
class RunLaunch:
    """Start a cron job launch that the masters have committed and dispatched to this worker."""

    dispatch: session_pb2.LaunchDispatch


@dataclass(frozen=True, slots=True)
class StopLaunch:
    """Stop a launch or prevent it from starting, and report its outcome."""

    stop: session_pb2.LaunchStop


@dataclass(frozen=True, slots=True)
class SetClock:
    """Pass the leader's time to the cluster clock. The leader read it between `sent_at` and now."""

    leader_ms: int
    sent_at: Monotonic


@dataclass(frozen=True, slots=True)
class AbortRuns:
    """Abort all running cron launches without a result and discard pending ones, because the session lease ended."""

    reason: str


@dataclass(frozen=True, slots=True)
class Ack:
    """The leader acknowledged a launch report; stop resending it."""

    ack: session_pb2.LaunchReportAck


@dataclass(frozen=True, slots=True)
class ApplyCopyDecisions:
    """Delete or set aside retained copies of shards."""

    decisions: session_pb2.CopyDecisions


@dataclass(frozen=True, slots=True)
class End:
    """Log the reason and exit with this status."""

    exit_status: int
    reason: str


Action = (
    FindMasters
    | Dial
    | CloseStream
    | Send
    | SendHeartbeat
    | CollectReports
    | Apply
    | RunLaunch
    | StopLaunch
    | SetClock
    | AbortRuns
    | ApplyCopyDecisions
    | Ack
    | End
)


@dataclass(frozen=True, slots=True)
class SessionOutput:
    """Actions to perform, and the deadline for the next `on_advance` call (None if no timer is set)."""

    actions: tuple[Action, ...] = ()
    next_wake: Monotonic | None = None
