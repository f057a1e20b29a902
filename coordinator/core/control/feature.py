"""What a feature adds to the leader's control loop."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Protocol

from coordinator.api.v1 import session_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.feature_list import load_parts
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.control.interface import Controller, Event, Tokens
from coordinator.core.control.planning import Planning
from coordinator.core.machine.state import Change, State


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The inputs from which a feature builds its controllers when a master becomes the leader."""

    state: State
    """The replicated state, including every write that was acknowledged before this leader's term.

    Its `cluster_id` is empty until the cluster is bootstrapped.
    """
    config: ClusterConfig
    tokens: Tokens
    now: Monotonic
    wall: WallMs
    planning: Planning


@dataclass(frozen=True, eq=False)
class Subscription:
    """A controller and the event types that it receives. Session events come only from a worker's current session."""

    controller: Controller
    events: Collection[type[Event]]
    problems: Callable[[], Iterable[str | WorkerProblem]] = tuple
    """Returns warnings for `clusterctl status` that only the controller knows."""


class AssignmentSection(Protocol):
    """A feature's fields in the `Assignment` message that each worker receives."""

    def update(self, change: Change) -> Iterable[str]:
        """Record a row change and return the ids of the workers that need a new assignment."""
        ...

    def fill(self, assignment: session_pb2.Assignment, node_id: str) -> None:
        """Add the feature's fields to a worker's assignment."""
        ...


@dataclass(frozen=True)
class ControlPart:
    """A feature's factories for its controllers on the leader, and for its fields in the workers' assignments.

    Controllers are created for each term, keep their state only in memory, and do no I/O.
    """

    controllers: Callable[[LeaderContext], Iterable[Subscription]]
    assignment: Callable[[State], AssignmentSection] | None = None


@cache
def control_parts() -> tuple[ControlPart, ...]:
    """Return the control part of every feature."""
    return load_parts("control")
