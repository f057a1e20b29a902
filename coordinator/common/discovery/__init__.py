"""Service discovery for masters and workers, with an embedded and a Consul backend."""

from __future__ import annotations

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.discovery.embedded import EmbeddedDiscovery
from coordinator.common.discovery.interface import Discovery, HealthySet, MasterAddress, Registration
from coordinator.common.model.errors import ConfigError

__all__ = ["Discovery", "HealthySet", "MasterAddress", "Registration", "make_discovery"]


def make_discovery(config: ClusterConfig) -> Discovery:
    """Create the configured backend without starting it. Raises ConfigError for an unknown backend."""
    match config.discovery.backend:
        case "embedded":
            return EmbeddedDiscovery(config.masters)
        case "consul":
            # Imported lazily: the client library accounts for a quarter of a daemon's startup time.
            from coordinator.common.discovery.consul import ConsulDiscovery

            return ConsulDiscovery(
                config.discovery.consul, config.masters, config.name, verifies_masters=config.security.mode == "mtls"
            )
        case unknown:
            raise ConfigError([f'discovery.backend = "{unknown}" is not known; use "embedded" or "consul"'])
