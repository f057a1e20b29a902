"""What a feature adds to the master daemon, and what the daemon offers in return.

This module is outside `server/` because features sit below the daemon and must not import it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple, Protocol

from grpc import aio
from prometheus_client import CollectorRegistry

from coordinator.api.v1 import cluster_pb2, command_pb2, session_pb2, types_pb2
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.machine_files import MachineFiles
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.feature_list import load_parts
from coordinator.common.model import Clock, WallMs
from coordinator.common.model.errors import NotLeader
from coordinator.common.model.problem import ProblemSubject
from coordinator.core.machine.state import State, Transition
from coordinator.core.placement.plan import Plan

Call = aio.ServicerContext[Any, Any]
HOLD_POLL_S = 0.5


class Problem(NamedTuple):
    """One line of `clusterctl status`: what is wrong, and what to do."""

    text: str
    is_critical: bool = False
    """Work or data is at risk now."""
    subjects: tuple[ProblemSubject, ...] = ()
    """What the text names."""


class Master(Protocol):
    """A feature's access to the replicated state, on any master.

    `call` supplies the deadline. Outside an RPC, pass None for the default deadline.
    """

    @property
    def clock(self) -> Clock:
        """The master's clock."""
        ...

    @property
    def config(self) -> ClusterConfig:
        """The configuration that the master started with, but with the current masters.

        For scaling and the backups' schedule, pass it to `features.policy.machine.effective_config`.
        """
        ...

    @property
    def machine(self) -> MachineFiles:
        """The files that this master's local instances read."""
        ...

    @property
    def self_id(self) -> str:
        """This master's id."""
        ...

    @property
    def leader_id(self) -> str:
        """The leader's id; empty if it is unknown or disconnected."""
        ...

    @property
    def is_learner(self) -> bool:
        """Whether this master is listed as a voter but its disk is not admitted yet, as after a disk replacement."""
        ...

    @property
    def stopping(self) -> asyncio.Event:
        """Set when shutdown begins."""
        ...

    @property
    def has_failed(self) -> bool:
        """Whether a fatal error, such as a full disk, has occurred. A shutdown is then no clean stop."""
        ...

    @property
    def certificate_expires_ms(self) -> WallMs:
        """When this master's certificate expires; 0 without TLS."""
        ...

    @property
    def channel(self) -> Callable[[str], aio.Channel]:
        """Returns the channel to another master, by id."""
        ...

    def shared[T](self, create: Callable[[Master], T]) -> T:
        """Return the object that `create(master)` builds, creating it on first use. Services and tasks share it."""
        ...

    async def read(self, consistency: cluster_pb2.Consistency.ValueType, call: Call | None) -> State:
        """Return the state at the requested consistency."""
        ...

    @property
    def heartbeat(self) -> Callable[[str], session_pb2.NodeMetrics | None]:
        """Returns a worker's latest metrics on the leader. None if they are out of date, and on other masters."""
        ...

    @property
    def starved(self) -> Callable[[], list[str]]:
        """Returns, on the leader, the ids of the daemons that are short of CPU."""
        ...

    @property
    def placement_plan(self) -> Callable[[], Plan | None]:
        """Returns, on the leader, the latest plan of the moves that would balance the shards."""
        ...

    @property
    def is_damped(self) -> Callable[[], bool]:
        """Returns, on the leader, whether so many workers are late that it has slowed down failure detection."""
        ...

    async def submit(self, command: command_pb2.Command, request_id: str, call: Call | None) -> command_pb2.Applied:
        """Propose a command and wait until it is applied. Raises Refused or another CoordinatorError."""
        ...

    async def submit_all(
        self, requests: Sequence[tuple[command_pb2.Command, str]], call: Call | None
    ) -> list[command_pb2.Applied]:
        """Submit (command, request id) pairs in batches. Raises the first refusal after all have been applied."""
        ...


def require_leader(master: Master) -> None:
    """Raise NotLeader, which redirects the client, unless this master leads."""
    if master.leader_id != master.self_id:
        address = next((each.grpc_address for each in master.config.masters if each.id == master.leader_id), "")
        raise NotLeader(f"{master.self_id} is not the leader", master.leader_id, address)


async def wait_out_hold(master: Master) -> None:
    """Return once the cluster is not on hold. Only a restore starts a hold, so a leader's task waits just once."""
    while True:
        state = await master.read(cluster_pb2.CONSISTENCY_STALE, None)
        if not state.settings.is_on_hold:
            return
        await asyncio.sleep(HOLD_POLL_S)


@dataclass(frozen=True)
class Service:
    """A gRPC service. The daemon adds health checks, reflection, authorization and error mapping."""

    name: str
    """The full name, such as "coordinator.v1.CronService"."""
    servicer: Callable[[Master], Any]
    add_to_server: Callable[[Any, Any], None]
    """The generated `add_..._to_server` function."""


@dataclass(frozen=True)
class MetricsContext:
    """What a feature needs to export Prometheus metrics."""

    master: Master
    registry: CollectorRegistry
    state: Callable[[], State]
    is_leading: Callable[[], bool]
    on_transition: Callable[[Callable[[Transition], None]], None]
    """Registers a callback for every applied log entry."""


@dataclass(frozen=True)
class ServerPart:
    """Services, metrics and status. Everything runs on the Raft event loop and must not block it."""

    services: Sequence[Service] = ()
    tasks: Sequence[Callable[[Master], Coroutine[Any, Any, None]]] = ()
    """I/O that every master does. Cancelled at shutdown; an uncaught exception stops the master."""
    leader_tasks: Sequence[Callable[[Master], Coroutine[Any, Any, None]]] = ()
    """I/O that only the leader does. Cancelled when its term ends; an uncaught exception stops the master."""
    heartbeat_observers: Sequence[Callable[[Master], Callable[[str, session_pb2.Heartbeat], None]]] = ()
    """Each returns a function that the leader calls with the worker id and message of every heartbeat."""
    grant_fillers: Sequence[Callable[[Master], Callable[[session_pb2.LeaseGrant, State, str], None]]] = ()
    """Each returns a function that adds to the lease grant of the worker with this id, just before it is sent."""
    cache_digests: Mapping[str, Callable[[Master, State, str], bytes]] = field(default_factory=dict)
    """Each returns the digest of what the worker with this id caches (rpc/digests.py). Called per heartbeat."""
    expositions: Sequence[Callable[[Master], Coroutine[Any, Any, str]]] = ()
    """Each returns text for `/metrics` that is too large to render without yielding."""
    check_libraries: Callable[[ClusterConfig], None] = lambda config: None
    """Raises ConfigError if a configuration needs an extra that this master lacks. Called at the start, and before a
    policy is applied."""
    check_constraints: Callable[[types_pb2.Node, WorkerConstraints, State], None] = lambda node, allowed, state: None
    """Raises Forbidden if a worker that opens a session contradicts the constraints of its certificate."""
    register_metrics: Callable[[MetricsContext], None] = lambda context: None
    problems: Callable[[State, WallMs], Iterable[Problem]] = lambda state, now_ms: ()
    """Returns warnings for `clusterctl status` that follow from the replicated state."""
    diagnose: Callable[[Master, State], Iterable[Problem]] = lambda master, state: ()
    """Returns problems that have a severity or depend on metrics, causes before their symptoms."""
    notes: Callable[[Master, State], Iterable[str]] = lambda master, state: ()
    """Returns lines for `clusterctl status` about what may well be intended."""
    resume_problems: Callable[[Master, State], Iterable[str]] = lambda master, state: ()
    """Returns the reasons why the hold of a restored cluster must not end yet."""
    drain_problems: Callable[[State, str], Iterable[str]] = lambda state, node_id: ()
    """Returns the reasons why a worker cannot be drained safely."""
    http_posts: Mapping[str, Callable[[Master, bytes, str], Coroutine[Any, Any, bytes]]] = field(default_factory=dict)
    """POST handlers by path, given the body and its source. The port is neither encrypted nor authenticated."""
    fill_status: Callable[[cluster_pb2.GetStatusResponse, State], None] = lambda response, state: None
    fill_masters: Callable[[Sequence[cluster_pb2.Master], Master], None] = lambda views, master: None
    fill_nodes: Callable[[Sequence[cluster_pb2.NodeView], State], None] = lambda views, state: None
    health: Callable[[State], Mapping[str, Any]] = lambda state: {}
    """Returns extra keys for the `/health` document."""


@cache
def server_parts() -> tuple[ServerPart, ...]:
    """Return the server part of every feature."""
    return load_parts("server")


def check_libraries(config: ClusterConfig) -> None:
    """Raise ConfigError if a configuration needs an extra that this master lacks."""
    for part in server_parts():
        part.check_libraries(config)
