"""What all parts of a worker are built on. It is imported before the app begins to load, so it imports little."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coordinator.common.config.machine_share import MachineShare
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model import UNSET_MS, Clock, WallMs
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.common.runtime.endpoints import WorkerPort
from coordinator.common.tls.credentials import Credentials
from worker_agent.base.link.client import Links
from worker_agent.base.link.relay import Relays
from worker_agent.base.process.confinement.plan import Confinement
from worker_agent.cluster.session.assignments import AssignmentTracker, Stored
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.session.contact import LeaderContact

ASSIGNMENT_FILE = "assignment.bin"
STORES_DIRECTORY = "shards"


@dataclass(frozen=True, kw_only=True)
class WorkerContext:
    """A worker's settings, locked directory, credentials, clocks and connections to the cluster."""

    config: ClusterConfig
    settings: WorkerSettings
    share: MachineShare | None
    """Set if this is one of several workers that `clusterctl serve` runs on a machine."""
    endpoints: dict[str, WorkerPort]
    directory: Path
    holds_data: bool
    """False if the worker can have no shards or cron runs, and so does not load the code for them."""
    stored: Stored | None
    """The assignment that was on the disk at the start."""
    assignments: AssignmentTracker
    credentials: Credentials | None
    confinement: Confinement
    clock: Clock
    cluster_clock: ClusterClock
    contact: LeaderContact
    masters: Masters
    workers: WorkerLinks
    state_calls: StateCalls
    links: Links
    relays: Relays

    def cluster_version(self) -> int:
        """Return the cluster version as this worker knows it, or 0 if that is below 3.

        Every running daemon supports it. Workers learn of a rise at different times, so accept a new message or field
        at any version, and send or store it only from its version on.
        """
        return self.assignments.cluster_version

    @property
    def heartbeat_s(self) -> float:
        return self.config.session.for_worker(self.settings.stateless).heartbeat_s

    @property
    def slowdown(self) -> float:
        """The factor by which heartbeats and session timeouts are slower. It is above 1 for a stateless worker."""
        return self.heartbeat_s / self.config.session.heartbeat_s

    @property
    def certificate_expires_ms(self) -> WallMs:
        return self.credentials.expires_ms if self.credentials else UNSET_MS


async def find_shard_workers(calls: StateCalls, timeout_s: float) -> set[str]:
    """Return the shard workers' gRPC addresses. Without the masters, use the last known shard map."""
    shard_map = calls.map
    with suppress(CoordinatorError):
        await shard_map.poll_workers(timeout_s)
    return shard_map.cached.worker_addresses() if shard_map.cached else set()
