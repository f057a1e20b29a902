"""The shared cluster, and real third-party servers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.consul_agent import ConsulAgent
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.servers import brokers
from tests.support.servers.brokers import RABBITMQ, RabbitServer, RedisServer
from tests.support.servers.kubernetes_api import KubernetesApi, run_kubernetes_api
from tests.support.servers.postgres import PostgresServer, running_postgres
from tests.support.servers.programs import BUBBLEWRAP, require_chromium, require_program
from tools.benchmarks.state.redis_cluster import REDIS
from tools.dev.debian_package import CONSUL, POSTGRES, Package

FAKETIME = Package(
    "libfaketime",
    "faketime",
    "0.9.10",
    "bookworm",
    program="faketime",
    version_argument="--version",
    libraries=("libfaketime",),
)


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run three masters and two workers for all tests that stop nothing and leave the settings as they were."""

    def few_shards(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=8))

    with Cluster(tmp_path_factory.mktemp("shared"), workers=2, change=few_shards) as cluster:
        cluster.start()
        cluster.wait_ready()
        yield cluster
        assert cluster.exited() == []


@pytest.fixture(scope="module")
def bubblewrap() -> Iterator[None]:
    """Put bubblewrap on PATH, for the sandboxes of workers and of `AppTester`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{require_program(BUBBLEWRAP).parent}")
        yield


@pytest.fixture(scope="session")
def consul_binary() -> Path:
    """Return the Consul executable."""
    return require_program(CONSUL)


@pytest.fixture
def agent(tmp_path: Path, consul_binary: Path) -> Iterator[ConsulAgent]:
    """Run a Consul agent for one test."""
    with ConsulAgent(tmp_path / "consul", binary=consul_binary) as running:
        yield running


@pytest.fixture(scope="session")
def faketime() -> Path:
    """Return libfaketime, which shifts a process's wall clock. Use it with `faketime_variables`."""
    return min(require_program(FAKETIME).parents[1].glob("lib/**/faketime/libfaketime.so.1"))


@pytest.fixture(scope="session")
def redis_binary() -> Path:
    """Return the Redis executable."""
    return require_program(REDIS)


@pytest.fixture(scope="session")
def rabbitmq_binary() -> Path:
    """Return the RabbitMQ start script."""
    return require_program(RABBITMQ)


@pytest.fixture(scope="session")
def chromium_binary() -> Path:
    """Return the Chromium executable, for Playwright's `executable_path`."""
    return require_chromium()


@pytest.fixture(scope="session")
def postgres_binary() -> Path:
    """Return the PostgreSQL executable."""
    return require_program(POSTGRES)


@pytest.fixture(scope="session")
def postgres(postgres_binary: Path) -> Iterator[PostgresServer]:
    """Run a shared PostgreSQL server. A test that stops it must restart it."""
    with running_postgres(postgres_binary) as server:
        yield server


@pytest.fixture
def redis(redis_binary: Path, tmp_path: Path) -> Iterator[RedisServer]:
    """Run a Redis server for one test."""
    with brokers.running(RedisServer(redis_binary, tmp_path)) as server:
        yield server


@pytest.fixture(scope="session")
def rabbitmq(rabbitmq_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitServer]:
    """Run a shared RabbitMQ server. A test that kills it must restart it."""
    with brokers.running(RabbitServer(rabbitmq_binary, tmp_path_factory.mktemp("rabbitmq"))) as server:
        yield server


@pytest.fixture(scope="module")
def kubernetes_api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesApi]:
    """Run a real Kubernetes API server."""
    with run_kubernetes_api(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api
