"""The options of cluster.toml. See `coordinator.common.model.options` for how to declare one.

A feature declares its section in a module of `sections/` and adds one field to `ClusterConfig`. Parsing, validation and
environment overrides follow from that field. Run `tools/generate` to update tools/docs/reference/options.md.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

from coordinator.common.config.addresses import check_address
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.sdk import (
    BrowserSettings,
    CacheSettings,
    LlmSettings,
    SandboxSettings,
    WorkspaceSettings,
)
from coordinator.common.config.sections.alerts import AlertSettings
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.config.sections.bottlenecks import BottleneckSettings
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.config.sections.masters import ADDRESS, DEFAULT_CLUSTER_NAME
from coordinator.common.config.sections.masters import MasterSettings as MasterSettings
from coordinator.common.config.sections.masters import SecuritySettings as SecuritySettings
from coordinator.common.config.sections.monitoring import MonitoringSettings
from coordinator.common.config.sections.provisioner import ProvisionerSettings, ShardProvisionerSettings
from coordinator.common.config.sections.scaling import ScalingSettings
from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.options import (
    DAY_S,
    DIRECTORY,
    IMPORT_PATH,
    NAME,
    OPTIONAL_NAME,
    PATH,
    Compare,
    Inherits,
    Range,
    StringMap,
    TableName,
    Validator,
    matches,
)

WORKER_ADDRESS = Validator(lambda address: check_address(address, port_min=0, allow_wildcard=True))
OPTIONAL_WORKER_ADDRESS = Validator(lambda address: WORKER_ADDRESS.function(address) if address else None)
AUTOMATIC_ADDRESS = "127.0.0.1:0"
"""A free port on the interface that reaches the masters."""
ORIGIN = matches(
    r"(?!http://.*:80$|https://.*:443$)[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:\d{1,5})?",
    'has an invalid origin; use "https://HOST" or "https://HOST:PORT" in lower case, without a path or a default port',
)
SERVICE_NAME = matches(
    r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?", "is not a service name; use 1 to 63 letters, digits and hyphens"
)


@dataclass(frozen=True, slots=True)
class RaftSettings:
    """Consensus among the masters."""

    election_timeout_s_min: Annotated[float, Range(0.15, 60)] = 0.3
    """A master starts an election after a random time without a leader. This is the shortest such time."""
    election_timeout_s_max: Annotated[float, Range(0.15, 120), Compare("greater than", "election_timeout_s_min")] = 0.6
    """Longest election timeout. About twice the minimum avoids split votes."""
    snapshot_entries: Annotated[int, Range(100, 100_000_000)] = 20_000
    """Log entries between snapshots. Each snapshot compacts the log."""


@dataclass(frozen=True, slots=True)
class ConsulSettings:
    """Used when the discovery backend is "consul"."""

    address: Annotated[str, ADDRESS] = "127.0.0.1:8500"
    """HTTP address of the local Consul agent. CONSUL_HTTP_ADDR overrides it. For TLS, set CONSUL_CACERT and
    Consul's other standard variables."""
    scheme: Literal["http", "https"] = "http"
    """Protocol of that address."""
    token: str = field(default="", repr=False)
    """ACL token; CONSUL_HTTP_TOKEN overrides it. It needs service:write on the two services below, and service:read and
    node:read on all."""
    datacenter: str = ""
    """Datacenter to query; empty for the agent's own."""
    coordinator_service: Annotated[str, SERVICE_NAME] = "coordinator"
    """Service name of the masters."""
    worker_service: Annotated[str, SERVICE_NAME] = "worker-agent"
    """Service name of the workers."""
    check_interval_s: Annotated[float, Range(1, 3600)] = 2.0
    """Interval between Consul's health checks of a daemon."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Require distinct service names."""
        if self.worker_service == self.coordinator_service:
            other = (*path, "coordinator_service")
            report.reject((*path, "worker_service"), f"must differ from {report.describe(other)}", other)


@dataclass(frozen=True, slots=True)
class DiscoverySettings:
    """How masters and workers find each other."""

    backend: Literal["embedded", "consul"] = "embedded"
    """"embedded" uses the [masters] tables. With "consul", daemons register in Consul and look each other up there."""
    consul: ConsulSettings = field(default_factory=ConsulSettings)


STATELESS_SLOWDOWN_MAX = 4.0


@dataclass(frozen=True, slots=True)
class SessionSettings:
    """Worker sessions with the leader."""

    heartbeat_s: Annotated[float, Range(0.01, 60)] = 0.5
    """Interval between a worker's heartbeats. Stateless workers multiply this and suspect_s by up to four."""
    session_lease_s: Annotated[float, Range(0.1, 3600), Compare("at least", "heartbeat_s", 3)] = 10.0
    """How long a worker may act without hearing from the leader."""
    suspect_s: Annotated[
        float, Range(0.02, 3600), Compare("at least", "heartbeat_s", 2), Compare("less than", "session_lease_s")
    ] = 1.5
    """When a worker has sent no heartbeat for this long, other replicas take over as the primaries of its shards."""

    def for_worker(self, is_stateless: bool) -> SessionSettings:
        """Return the timers for one kind of worker.

        Nothing fails over from a stateless worker, and its tasks have their own leases. Such workers make up most of a
        large fleet, so they send fewer heartbeats. Both timers stay well within the lease.
        """
        if not is_stateless:
            return self
        factor = max(1.0, min(STATELESS_SLOWDOWN_MAX, 0.6 * self.session_lease_s / self.suspect_s))
        return replace(self, heartbeat_s=factor * self.heartbeat_s, suspect_s=factor * self.suspect_s)


AUTOMATIC_REPLICAS_MAX = 3
"""With three, a write can need two disks, and still succeed while one machine is down."""


@dataclass(frozen=True, slots=True)
class PlacementSettings:
    """Placement of shards and cron jobs on workers."""

    shards: Annotated[int, Range(1, 65_536)] = 64
    """Initial shard count, and the lower limit for automatic merges. Eight shards per worker are enough for an even
    load, and more of them use more CPU time."""
    replicas: Annotated[int, Range(0, 7)] = 0
    """Initial number of replicas per shard. 0 means up to three, as with `replicas_follow_workers`. Change it later
    with `clusterctl rebalance set --replicas`."""
    replicas_follow_workers: bool = False
    """Let the number of replicas grow with the number of machines, up to `replicas`. Only a new cluster reads this. Up
    to three machines each have a replica of every shard. With more, all but one have. Once there are three replicas, a
    write must reach two of them. Both numbers fall again when a machine is drained or removed, but not when it
    fails."""
    moves_max: Annotated[int, Range(1, 10_000)] = 16
    """Concurrent shard moves in the cluster. Repairs only wait for other repairs."""
    worker_moves_max: Annotated[int, Range(1, 10_000), Compare("at most", "moves_max")] = 4
    """Concurrent moves to one worker. The same limit applies to moves from it."""
    repair_delay_s: Annotated[float, Range(0, 7 * DAY_S)] = 30.0
    """How long to wait for a lost worker before copying its shards elsewhere. A shard with one copy left is repaired
    immediately."""
    replica_wait_s: Annotated[float, Range(0, math.inf)] = 30.0
    """After all replicas of a shard have stopped, the first one to return may have outdated data. It waits this long
    for another replica before it serves. With `inf`, it waits until one returns or you run `clusterctl shards recover`.
    It does not wait if it was the only in-sync replica, as when the workers were stopped one by one and it was the
    last."""
    move_cooldown_s: Annotated[float, Range(0, 7 * DAY_S)] = 60.0
    """Time before rebalancing may move the same shard again."""
    users_max: Annotated[int, Range(2, 1_000_000_000)] = 1_200
    """Split a shard that has more users than this, or more than 128 MiB of data. Requests wait during a split, so a
    shard above 256 MiB is not split automatically; use `clusterctl shards split`."""
    merge_below_users: Annotated[int, Range(0, 500_000_000), Compare("at most", "users_max", 1 / 2)] = 400
    """Merge two adjacent shards that together have fewer users than this, and at most 64 MiB of data; 0 disables
    merging."""
    merge_after_s: Annotated[float, Range(0, 7 * DAY_S)] = 600.0
    """How long two shards must stay that small before they merge."""
    memory_percent_max: Annotated[float, Range(1, 100)] = 80.0
    """Move shards, one at a time, off a worker whose machine uses more than this share of its memory; 100 disables
    this."""

    @property
    def replicas_max(self) -> int:
        """The number of replicas that a new cluster has once it has enough machines."""
        return self.replicas or AUTOMATIC_REPLICAS_MAX

    @property
    def follows_workers(self) -> bool:
        """Whether a new cluster's number of replicas depends on its number of machines."""
        return self.replicas_follow_workers or not self.replicas


@dataclass(frozen=True, slots=True)
class MoveSettings:
    """Stalled shard moves, and quarantine."""

    copy_stall_s: Annotated[float, Range(0.1, 7 * DAY_S)] = 20.0
    """Roll back a move whose target accepts no data for this long. Time spent throttled, or deleting an earlier copy,
    does not count. Other workers are then preferred as targets for 1 s, or for up to 8 s after repeated stalls. A copy
    that makes progress may take any time."""
    quarantine_workers: Annotated[int, Range(0, 7)] = 3
    """Quarantine a shard if this many workers crash within ten minutes and it is their only common cause; 0 disables
    quarantine. The shard is not placed on further workers for ten minutes, or until `clusterctl shards release`."""


@dataclass(frozen=True, slots=True)
class StateSettings:
    """User state and its replication.

    Failover takes about 2 s. If process pauses stay below 0.3 s, you can shorten it: set
    session.heartbeat_s = 0.2, session.suspect_s = 0.6, state.replica_lease_s = 0.5 and state.lag_timeout_s = 0.5.
    """

    replica_lease_s: Annotated[float, Range(0.05, 600), Compare("less than", "session.session_lease_s")] = 1.5
    """How long a primary may serve its tasks' reads without contacting a replica. A new primary waits for this lease
    to expire."""
    lag_timeout_s: Annotated[float, Range(0.05, 600)] = 3.0
    """Remove an in-sync replica that has not acknowledged a write for this long; writes wait until then. Low values
    remove healthy replicas on overloaded machines. A write to the primary's own disk may take three quarters of this
    time."""
    slow_replica_s: Annotated[float, Range(0.01, 600)] = 0.1
    """Move replicas off a worker whose disk syncs or round trips take longer than this, and five times as long as on
    the other machines. Raise it if you keep a replica in a distant region on purpose."""
    min_in_sync: Annotated[int, Range(1, 7)] = 1
    """In-sync replicas required to accept and acknowledge a write; at most the number of replicas. With 2, every
    acknowledged write survives the permanent loss of a worker. With 1, writes continue when a single copy is left.
    Where the replicas follow the machines, a write needs two of three in any case."""
    user_keys_max: Annotated[int, Range(1, 10_000_000)] = 10_000
    """Keys per user. A log is one key, however long it is."""
    user_bytes_max: Annotated[int, Range(1 << 10, 1 << 40)] = 2_147_483_648
    """Total size of one user's keys, values and log entries. The default fits two million entries of 1,000 bytes.
    A value above 1 MiB counts towards `blobs.user_bytes_max` instead."""
    delete_delay_s: Annotated[float, Range(0, 30 * DAY_S)] = 300.0
    """Minimum time for which a worker keeps a copy it no longer hosts. It deletes the copy only after the masters
    confirm that the key range is fully replicated elsewhere."""
    scrub_interval_s: Annotated[float, Range(0, 366 * DAY_S)] = 86_400.0
    """Time for one background pass over all checksums; 0 disables scrubbing. Corrupt replicas are copied again."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Require enough replicas for a write."""
        other = ("placement", "replicas")
        replicas = report.values.get(other) or AUTOMATIC_REPLICAS_MAX
        if report.is_valid(other) and self.min_in_sync > replicas:
            report.reject((*path, "min_in_sync"), f"must be at most {replicas} because {report.describe(other)}", other)


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """Worker settings. [worker] holds the defaults; a [workers.ID] table overrides them for one worker."""

    id: Annotated[str, TableName()] = ""
    zone: Annotated[str, OPTIONAL_NAME] = ""
    """Failure domain; empty for none. The replicas of a shard are spread across zones."""
    weight: Annotated[float, Range(0.01, 1000)] = 1.0
    """Share of the load relative to other workers."""
    grpc_address: Annotated[str, WORKER_ADDRESS] = AUTOMATIC_ADDRESS
    """Advertised gRPC address; port 0 picks a free port. If the masters are not on loopback, the default becomes the IP
    address through which this machine reaches them. "0.0.0.0:PORT" advertises that IP address too, and listens on all
    interfaces. The next two options work the same way."""
    http_address: Annotated[str, WORKER_ADDRESS] = AUTOMATIC_ADDRESS
    """Address of /health and /metrics, which are unauthenticated."""
    gateway_address: Annotated[str, OPTIONAL_WORKER_ADDRESS] = AUTOMATIC_ADDRESS
    """Address of the HTTP gateway, served by workers that run an app; "" disables it."""
    critical_address: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address of a shard worker's critical entrance, a second gateway that starts only P0 tasks. If empty, it is the
    host of the gateway's address. The port is then the gateway's plus 50, or a free one if that is 0."""
    peer_address: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address at which other workers reach a shard worker, for replication and tasks. If empty, it is the host of the
    gRPC address. The port is then the gRPC port plus 50, or a free one if the gRPC port is 0."""
    grpc_bind: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address to listen on, if it differs from grpc_address, as with NAT or a published container port."""
    http_bind: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address to listen on, if it differs from http_address."""
    gateway_bind: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address to listen on, if it differs from gateway_address."""
    critical_bind: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address to listen on, if it differs from critical_address."""
    peer_bind: Annotated[str, OPTIONAL_WORKER_ADDRESS] = ""
    """Address to listen on, if it differs from peer_address."""
    gateway_tls: bool | None = None
    """Serve the gateway over HTTPS with the worker's certificate. A worker whose gateway listens beyond loopback does
    not start until this is set, to true or false. On loopback, unset means plain HTTP."""
    gateway_origins: Annotated[tuple[str, ...], ORIGIN] = ()
    """Origins whose pages may call the gateway from a browser (CORS), such as ["https://app.example.com"]."""
    labels: StringMap = ()
    """Labels that jobs can require, such as { disk = "nvme" }. "hostname" defaults to this machine's name."""
    allow_root_jobs: bool = False
    """Take cron jobs with user = "root", and run them unconfined. The worker must run as root. Whoever may apply a job
    then controls this machine."""
    stateless: bool = False
    """Only run tasks. The worker gets no shards or cron jobs, so starting and stopping it moves no data."""
    launches_max: Annotated[int, Range(1, 10_000)] = 32
    """Concurrent cron launches, including those dispatched early. Others go to another worker or wait for a slot."""
    run_output_bytes_max: Annotated[int, Range(0, 1 << 30)] = 1_048_576
    """Output kept per run for `clusterctl cron logs`. If the output is longer, its middle is dropped."""
    total_output_bytes_max: Annotated[int, Range(0, 1 << 40)] = 268_435_456
    """Output kept for all runs together. The oldest is deleted first."""
    stop_grace_s: Annotated[float, Range(0, 3600)] = 5.0
    """Time between asking a run to stop and killing it. At shutdown, open HTTP requests and then app hooks each get
    this long."""
    step_grace_s: Annotated[float, Range(0, 3600)] = 60.0
    """How long running tasks and cron runs may continue after SIGTERM. Tasks start no new step in the second half of
    this time. After Ctrl-C, both get at most `stop_grace_s`. After raising either, repeat `serve install`."""
    app: Annotated[str, IMPORT_PATH] = ""
    """The app whose tasks this worker runs, as "module:app"; empty for none. See tools/docs/agents/handlers.md."""
    pools: tuple[str, ...] = ()
    """Serve only these pools of the app; empty for all."""
    slots: Annotated[int, Range(0, 100_000)] = 0
    """Tasks that run at once in each pool for which the app sets no size. 0 means 500, or fewer with less than 2 GiB of
    memory. On an instance started by the scaling policy "rules", 0 means 10."""
    dedicated: bool = False
    """Run only P0 tasks."""
    handler_memory_bytes_max: Annotated[int, Range(64 << 20, 1 << 44)] = 4_294_967_296
    """Resident memory of one handler process. It is replaced as it approaches this limit, and killed above it."""
    confine: bool = True
    """Deny handlers and cron jobs access to the daemons' files and processes. Turn it off only on a worker for trusted
    jobs that need privileges, such as sudo. See tools/docs/secure/trust.md."""
    hidden_paths: Annotated[tuple[str, ...], PATH] = ()
    """More files and directories to hide from handlers and cron jobs, such as "~/.ssh" or the cluster's backups."""


@dataclass(frozen=True, slots=True)
class LoggingSettings:
    """Daemon logs, written to standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """Lowest level to log."""
    format: Literal["text", "json"] = "text"
    """Format of each log line."""


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The whole configuration."""

    name: Annotated[str, NAME] = DEFAULT_CLUSTER_NAME
    """Cluster name. Daemons reject peers from a cluster with a different name."""
    data_directory: Annotated[str, DIRECTORY, PATH] = "data"
    """Parent of each daemon's own data directory, relative to the configuration file. "~" is the home directory."""
    masters_changed: bool = False
    """Set this after masters were added or removed; `clusterctl serve` sets it for you. A daemon then uses the
    [masters] tables only for its own addresses and to find the cluster. There may be up to seven tables."""
    masters: tuple[MasterSettings, ...] = ()
    """Sorted by id."""
    raft: RaftSettings = field(default_factory=RaftSettings)
    discovery: DiscoverySettings = field(default_factory=DiscoverySettings)
    security: SecuritySettings = field(default_factory=SecuritySettings)
    sign_in: SignInSettings = field(default_factory=SignInSettings)
    session: SessionSettings = field(default_factory=SessionSettings)
    placement: PlacementSettings = field(default_factory=PlacementSettings)
    moves: MoveSettings = field(default_factory=MoveSettings)
    state: StateSettings = field(default_factory=StateSettings)
    blobs: BlobSettings = field(default_factory=BlobSettings)
    backup: BackupSettings = field(default_factory=BackupSettings)
    cron: CronSettings = field(default_factory=CronSettings)
    alerts: AlertSettings = field(default_factory=AlertSettings)
    tasks: TaskSettings = field(default_factory=TaskSettings)
    llm: LlmSettings = field(default_factory=LlmSettings)
    bottlenecks: BottleneckSettings = field(default_factory=BottleneckSettings)
    scaling: ScalingSettings = field(default_factory=ScalingSettings)
    cache: CacheSettings = field(default_factory=CacheSettings)
    browser: BrowserSettings = field(default_factory=BrowserSettings)
    workspace: WorkspaceSettings = field(default_factory=WorkspaceSettings)
    sandbox: SandboxSettings = field(default_factory=SandboxSettings)
    health: HealthSettings = field(default_factory=HealthSettings)
    monitoring: MonitoringSettings = field(default_factory=MonitoringSettings)
    logging: LoggingSettings = field(default_factory=LoggingSettings)
    provisioner: ProvisionerSettings = field(default_factory=ProvisionerSettings)
    provisioners: Annotated[tuple[ProvisionerSettings, ...], Inherits("provisioner")] = ()
    shard_provisioner: ShardProvisionerSettings = field(default_factory=ShardProvisionerSettings)
    worker: WorkerSettings = field(default_factory=WorkerSettings)
    workers: Annotated[tuple[WorkerSettings, ...], Inherits("worker")] = ()
    """Sorted by id."""
