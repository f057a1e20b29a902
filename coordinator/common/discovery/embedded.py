"""Discovery without an external server: masters come from the configuration, and liveness from sessions."""

from __future__ import annotations

from coordinator.common.config.settings import ClusterConfig, MasterSettings
from coordinator.common.discovery.interface import HealthySet, MasterAddress, OtherCluster, Registration


class EmbeddedDiscovery:
    """A static list of masters. It reports no health, so it never excludes a worker."""

    consul_state = None
    is_in_maintenance = False

    def __init__(self, masters: tuple[MasterSettings, ...]) -> None:
        self._masters = tuple(MasterAddress(master.id, master.grpc_address) for master in masters)

    async def start(self) -> None:
        """Do nothing: this backend has no background tasks."""

    async def stop(self) -> None:
        """Do nothing: nothing was registered."""

    def reload(self, config: ClusterConfig) -> None:
        """Do nothing, because this backend has no token."""

    def set_cluster_id(self, cluster_id: str) -> None:
        """Do nothing, because this backend is not shared with other clusters."""

    async def masters(self) -> tuple[MasterAddress, ...]:
        """Return the masters in configuration order. The leader is unknown."""
        return self._masters

    async def register(self, registration: Registration) -> None:
        """Do nothing: the leader learns of workers through their sessions."""

    def healthy(self, service: str) -> HealthySet:
        """Report health as unknown."""
        return HealthySet(known=False)

    def clusters_with_same_name(self) -> tuple[OtherCluster, ...]:
        """Return none, because this backend is not shared with other clusters."""
        return ()
