"""The embedded backend, and the choice between the backends."""

from __future__ import annotations

import dataclasses

import pytest

from coordinator.common.config.settings import ClusterConfig, DiscoverySettings, MasterSettings
from coordinator.common.discovery import HealthySet, MasterAddress, Registration, make_discovery
from coordinator.common.discovery.consul import ConsulDiscovery
from coordinator.common.discovery.embedded import EmbeddedDiscovery
from coordinator.common.model.errors import ConfigError

CONFIG = ClusterConfig(
    masters=(
        MasterSettings("m1", "127.0.0.1:7101", "127.0.0.1:7151", "127.0.0.1:7201"),
        MasterSettings("m2", "127.0.0.1:7102", "127.0.0.1:7152", "127.0.0.1:7202"),
    )
)


async def test_masters_are_those_of_the_configuration() -> None:
    """The embedded backend shows the masters table, with nobody marked as leader."""
    discovery = make_discovery(CONFIG)
    await discovery.start()
    assert await discovery.masters() == (MasterAddress("m1", "127.0.0.1:7101"), MasterAddress("m2", "127.0.0.1:7102"))
    await discovery.stop()


async def test_embedded_backend_reports_unknown_health() -> None:
    """The embedded backend reports health as unknown, even for a registered worker."""
    discovery = make_discovery(CONFIG)
    await discovery.start()
    await discovery.register(Registration("worker-agent", "w1", "127.0.0.1:7301", "127.0.0.1:7401"))
    assert discovery.healthy("worker-agent") == HealthySet(known=False)
    await discovery.stop()


async def test_the_configuration_chooses_the_backend() -> None:
    """The two names give the two backends, any other is refused; a backend that never started can be stopped."""
    assert isinstance(make_discovery(CONFIG), EmbeddedDiscovery)
    consul = make_discovery(dataclasses.replace(CONFIG, discovery=DiscoverySettings(backend="consul")))
    assert isinstance(consul, ConsulDiscovery)
    assert [master.id for master in await consul.masters()] == ["m1", "m2"]
    assert consul.healthy("worker-agent") == HealthySet(known=False)
    await consul.stop()
    with pytest.raises(ConfigError, match='backend = "zookeeper" is not known; use "embedded" or "consul"'):
        make_discovery(dataclasses.replace(CONFIG, discovery=DiscoverySettings(backend="zookeeper")))  # type: ignore[arg-type]
