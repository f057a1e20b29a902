"""The interface of a discovery backend: find masters, query health, and register this daemon."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, Protocol

from coordinator.common.config.settings import ClusterConfig

ConsulState = Literal["connecting", "connected", "unreachable", "token rejected", "request rejected"]


@dataclass(frozen=True, slots=True)
class MasterAddress:
    """The address of one master."""

    id: str
    grpc_address: str
    is_leader: bool = False
    """Whether the discovery backend lists this master as the leader. This is a hint, and may be stale."""


@dataclass(frozen=True, slots=True)
class LayerCheck:
    """A health check of a worker's application. Consul shows its result, but cluster membership ignores it."""

    name: str
    path: str
    """The HTTP path; empty for a TCP check of the gRPC address."""
    interval_s: float = 0.0
    """Seconds between runs of the check; 0 uses the backend's setting."""
    timeout_s: float = 0.0
    """Seconds after which one run of the check fails; 0 uses the backend's default."""
    failure_threshold: int = 1


@dataclass(frozen=True, slots=True)
class Registration:
    """The service entry that a daemon publishes."""

    service: str
    """Name of the service: "coordinator" or "worker-agent"."""
    id: str
    grpc_address: str
    http_address: str
    tags: tuple[str, ...] = ()
    meta: tuple[tuple[str, str], ...] = ()
    """Service metadata to publish, as sorted (name, value) pairs."""
    health_path: str = "/health"
    """The HTTP path of the check that decides whether the daemon is healthy for cluster membership."""
    layers: tuple[LayerCheck, ...] = ()


@dataclass(frozen=True, slots=True)
class HealthySet:
    """The instances of a service whose checks pass. `known` is False if the backend has no reliable answer."""

    known: bool
    ids: frozenset[str] = field(default_factory=frozenset)
    refusal: str = ""
    """The error, if the backend is reachable but rejects the query."""


@dataclass(frozen=True, slots=True)
class OtherCluster:
    """Another cluster that uses the same discovery backend."""

    id: str
    name: str
    master_addresses: tuple[str, ...]


class Discovery(Protocol):
    """A discovery backend. An outage never raises and never removes a daemon from the cluster."""

    @property
    def consul_state(self) -> ConsulState | None:
        """The outcome of the latest requests to Consul, or None for another backend."""
        ...

    @property
    def is_in_maintenance(self) -> bool:
        """Whether this daemon's service or node was in Consul's maintenance mode when Consul last answered."""
        ...

    async def start(self) -> None:
        """Start the background tasks. Return immediately, even if the backend is unavailable."""
        ...

    async def stop(self) -> None:
        """Deregister (best effort, with a timeout) and stop the background tasks."""
        ...

    def reload(self, config: ClusterConfig) -> None:
        """Use the Consul ACL token of a reloaded configuration for further requests."""
        ...

    def set_cluster_id(self, cluster_id: str) -> None:
        """Say which cluster this daemon belongs to. Nothing is published while the id is empty."""
        ...

    async def masters(self) -> tuple[MasterAddress, ...]:
        """Return the masters, leader first if known. During an outage, return the last known list."""
        ...

    async def register(self, registration: Registration) -> None:
        """Publish or update this daemon's registration, and maintain it until `stop`."""
        ...

    def healthy(self, service: str) -> HealthySet:
        """Return the cached set of this cluster's healthy instances of a service."""
        ...

    def clusters_with_same_name(self) -> tuple[OtherCluster, ...]:
        """Return the other running clusters that have this one's name."""
        ...
