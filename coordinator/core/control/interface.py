"""The events that controllers receive and the actions that they return.

Controllers are created when a master becomes leader and discarded when it steps down, so they keep only soft state.
`on_event` and `on_advance` return actions and the next wake time. Early, late and repeated calls are harmless. `now` is
monotonic time; `wall` is used only for schedules and display.

    driver (server/leader.py)  -- events -->  LeaderControl  -- actions -->  driver
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Protocol

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.errors import CoordinatorError
from coordinator.core.machine.state import Change, State

# Events


@dataclass(frozen=True, slots=True)
class Applied:
    """One or more log entries were applied. Carries the resulting state and the changes in order."""

    state: State
    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """A worker's stream is open and its Hello was well formed."""

    session: int
    """Number of the stream, unique under this leader."""
    hello: session_pb2.Hello


@dataclass(frozen=True, slots=True)
class SessionClosed:
    """A worker's stream ended, for whatever reason."""

    session: int
    node_id: str


@dataclass(frozen=True, slots=True)
class HeartbeatReceived:
    """A worker sent a heartbeat."""

    session: int
    node_id: str
    heartbeat: session_pb2.Heartbeat


@dataclass(frozen=True, slots=True)
class GoodbyeReceived:
    """A worker announced a clean shutdown."""

    session: int
    node_id: str
    reason: str


@dataclass(frozen=True, slots=True)
class ReplicasReported:
    """A worker reported the status of its replicas."""

    session: int
    node_id: str
    reports: tuple[session_pb2.ReplicaReport, ...]


@dataclass(frozen=True, slots=True)
class StatsReported:
    """A worker reported statistics for its primary shards, and its retained copies."""

    session: int
    node_id: str
    stats: tuple[session_pb2.ShardStats, ...]
    copies: tuple[types_pb2.ShardCopy, ...] = ()


@dataclass(frozen=True, slots=True)
class LaunchReported:
    """A worker reported the status of a launch."""

    session: int
    node_id: str
    report: session_pb2.LaunchReport


@dataclass(frozen=True, slots=True)
class DiscoveryReported:
    """Discovery's set of healthy workers changed. It is None if the backend is unavailable or has no health data."""

    healthy: frozenset[str] | None


@dataclass(frozen=True, slots=True)
class ProposalEnded:
    """A proposed command was applied (with its result), or failed."""

    token: int
    result: command_pb2.CommandResult | None
    error: CoordinatorError | None


@dataclass(frozen=True, slots=True)
class PlanReady:
    """A computation that was submitted to `Planning` has finished."""


Event = (
    Applied
    | SessionOpened
    | SessionClosed
    | HeartbeatReceived
    | GoodbyeReceived
    | ReplicasReported
    | StatsReported
    | LaunchReported
    | DiscoveryReported
    | ProposalEnded
    | PlanReady
)


# Actions


@dataclass(frozen=True, slots=True)
class Propose:
    """Propose a command. The outcome arrives as a ProposalEnded with the same token."""

    token: int
    """The proposal's id, from `Tokens.next()`. It is unique in the term, so a controller can recognize its own."""
    command: command_pb2.Command


@dataclass(frozen=True, slots=True)
class SendToNode:
    """Send a message on a worker's session; dropped silently when that session has ended."""

    session: int
    message: session_pb2.OpenResponse


@dataclass(frozen=True, slots=True)
class SendAssignment:
    """Send the worker its assignment as of the current state; the driver builds it (control/assignment.py)."""

    session: int
    node_id: str


@dataclass(frozen=True, slots=True)
class Dispatch(ABC):
    """Base of a feature's messages to a worker. Sent after assignments; dropped if the worker has no session."""

    node_id: str

    @abstractmethod
    def to_proto(self) -> session_pb2.OpenResponse:
        """Build the session message."""


@dataclass(frozen=True, slots=True)
class CloseSession:
    """Send a Farewell and end the stream."""

    session: int
    reason: str
    final: bool = False


Action = Propose | SendToNode | SendAssignment | Dispatch | CloseSession


@dataclass(frozen=True, slots=True)
class Reaction:
    """Actions to execute now, and the latest time at which to call the controller again."""

    actions: tuple[Action, ...] = ()
    next_wake: Monotonic | None = None


class Controller(Protocol):
    """A state machine that makes one kind of decision for the leader."""

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        ...

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        ...


class Tokens:
    """Generates proposal tokens for all controllers of one term."""

    def __init__(self) -> None:
        self._last = 0

    def next(self) -> int:
        """Return a new unique token."""
        self._last += 1
        return self._last
