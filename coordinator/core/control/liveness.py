"""Worker liveness records. This is soft state that each new leader rebuilds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.settings import SessionSettings
from coordinator.common.model import Monotonic, Node, NodeState
from coordinator.common.model.cluster_version import WORKERS_VERSION_MIN
from coordinator.common.model.codec import node_from_proto
from coordinator.common.model.errors import OTHER_CLUSTER_ADVICE
from coordinator.common.model.slowness import WrongSuspicions
from coordinator.core.control.interface import SessionOpened

ADMITTED = (NodeState.ACTIVE, NodeState.DRAINING)
REGISTERED = (NodeState.JOINING, NodeState.ACTIVE, NodeState.DRAINING)
PATIENCE_MAX = 2.0
"""The maximum factor by which a worker's heartbeat timeout grows after it was suspected but proved to be alive.

The limit is low because a machine that keeps dropping out is likely to die, and every write to its shards then waits
for the whole timeout.
"""


@dataclass(frozen=True, slots=True)
class NodeLive:
    """A worker's session status, as exposed through the API."""

    connected: bool
    """True while the worker's session is open and the leader has accepted it with a Welcome message."""
    heartbeat_age_s: float | None
    """Seconds since its last heartbeat; None when there was none under this leader."""
    metrics: session_pb2.NodeMetrics


@dataclass(slots=True)
class LivenessRecord:
    """The leader's session state for one worker. Invariant: `welcomed` implies that `session` is open."""

    opened: SessionOpened
    """The event that opened the worker's latest session, with the worker's Hello message."""
    last_seen_at: Monotonic
    """When its last message of any kind arrived."""
    granted_at: Monotonic | None = None
    """When this leader last granted a lease to any incarnation of the worker."""
    session: int | None = None
    """Number of the open session; None when it is closed."""
    welcomed: bool = False
    is_registering: bool = False
    """True while this session's RegisterNode is in flight."""
    registered: bool = False
    """True once this session's RegisterNode command was applied.

    If the replicated `Node` still differs from the worker's Hello, that is intentional, and it is not registered again.
    """
    heartbeat_at: Monotonic | None = None
    """When the last heartbeat of this session came."""
    metrics: session_pb2.NodeMetrics = field(default_factory=session_pb2.NodeMetrics)
    goodbye: str | None = None
    """The reason in its Goodbye, if it sent one."""
    is_expiring: bool = False
    """True once its expiry or departure has been proposed. No more leases may be granted."""
    wrong_suspicions: WrongSuspicions = field(default_factory=lambda: WrongSuspicions(PATIENCE_MAX))
    """Lengthens the timeout if this incarnation was suspected but turned out to be alive."""

    @property
    def incarnation(self) -> str:
        """The id of the worker's process, which changes with each restart, from its latest Hello message."""
        return self.opened.hello.node.incarnation

    @property
    def node(self) -> types_pb2.Node:
        """The worker's self-description in the latest Hello."""
        return self.opened.hello.node

    def is_record_of(self, record: Node | None) -> bool:
        """Return whether the replicated `Node` describes the same worker process (incarnation) as this session."""
        return record is not None and record.incarnation == self.incarnation

    def has_crashed(self, record: Node | None) -> bool:
        """Return whether the process in the replicated record has ended without a Goodbye, as far as is known.

        The kernel closes the stream of a process that dies, and a restart brings a new incarnation. A pause, a network
        outage and a power failure all leave the stream open.
        """
        return self.goodbye is None and (self.session is None or not self.is_record_of(record))

    def must_register(self, record: Node | None) -> bool:
        """Return whether the replicated record is missing, is DOWN or LEFT, or differs from the Hello."""
        if record is None or record.incarnation != self.incarnation or record.state not in REGISTERED:
            return True
        reported = node_from_proto(self.node)
        if self.registered:
            return False
        return (record.grpc_address, record.http_address, record.zone, record.version, record.labels) != (
            reported.grpc_address,
            reported.http_address,
            reported.zone,
            reported.version,
            reported.labels,
        ) or record.configured_weight != reported.weight


def responsive_workers(
    records: Mapping[str, LivenessRecord], now: Monotonic, settings: SessionSettings
) -> frozenset[str]:
    """Return the workers with an open session and a heartbeat in the last `suspect_s / 2`.

    When one worker becomes suspect, another that stopped at the same moment has been silent for at least `suspect_s`
    minus one heartbeat interval. That is at least `suspect_s / 2`, so it is excluded.

    A stateless worker has a longer heartbeat interval, but its heartbeat may be overdue only by the same amount as any
    other worker's. Otherwise damping.py would notice a stalled fleet only after its shard workers were suspected.
    """
    overdue_s_max = settings.suspect_s / 2 - settings.heartbeat_s
    silence_s_max = {False: settings.suspect_s / 2, True: settings.for_worker(True).heartbeat_s + overdue_s_max}
    return frozenset(
        node_id
        for node_id, liveness in records.items()
        if liveness.welcomed
        and liveness.heartbeat_at is not None
        and now - liveness.heartbeat_at < silence_s_max[liveness.node.is_stateless]
    )


def hello_problem(
    now: Monotonic, older: LivenessRecord | None, hello: session_pb2.Hello, settings: SessionSettings
) -> str:
    """Return an error message if another live process is using this worker id, otherwise an empty string."""
    node = hello.node
    if older is None or older.session is None or older.incarnation == node.incarnation:
        return ""
    is_responsive = now - older.last_seen_at < settings.for_worker(older.node.is_stateless).suspect_s
    if is_responsive and older.goodbye is None and older.node.grpc_address != node.grpc_address:
        return (
            f"worker id {node.id!r} is in use by a live process at {older.node.grpc_address}; give the one at "
            f"{node.grpc_address} an id of its own, or stop the other first"
        )
    return ""


def cluster_problem(hello: session_pb2.Hello, cluster_id: str) -> str:
    """Return an error message if a worker's data belongs to another cluster, otherwise an empty string."""
    if not hello.cluster_id or not cluster_id or hello.cluster_id == cluster_id:
        return ""
    return (
        f"this worker's data belongs to cluster {hello.cluster_id}, the masters to cluster {cluster_id}; "
        f"{OTHER_CLUSTER_ADVICE}"
    )


def supported_version(hello: session_pb2.Hello) -> int:
    """Return the highest cluster version that a worker supports."""
    return max(hello.cluster_version_max, WORKERS_VERSION_MIN - 1)


def version_problem(hello: session_pb2.Hello, cluster_version: int) -> str:
    """Return an error message if a worker's software is too old for the cluster, otherwise an empty string."""
    if supported_version(hello) >= cluster_version:
        return ""
    return (
        f"the cluster version is {cluster_version}, but the software of worker {hello.node.id} supports up to "
        f"{supported_version(hello)}; install the masters' release on it"
    )


def close_reason(liveness: LivenessRecord, record: Node | None) -> tuple[str, bool]:
    """Return (reason, final) if a welcomed session must close. The reason is empty if it may continue."""
    if record is None:
        return "the worker was removed from the cluster", True
    if record.incarnation != liveness.incarnation:
        return "another process registered with this worker's id", False
    if record.state is NodeState.LEFT:
        return "the worker has left the cluster", True
    if record.state is NodeState.DOWN:
        if liveness.goodbye is not None:
            return f"stopped: {liveness.goodbye}", False
        return "session lease expired; open a new session", False
    return "", False


def describe_silence(now: Monotonic, elected_at: Monotonic, record: Node, liveness: LivenessRecord | None) -> str:
    """Describe how long a worker has been unresponsive."""
    if liveness is None or not liveness.is_record_of(record):
        return f"no heartbeat since the leader was elected {now - elected_at:.1f} s ago"
    stream = "its stream is open" if liveness.session is not None else "its stream is closed"
    return f"no heartbeat for {now - liveness.last_seen_at:.1f} s, {stream}"
