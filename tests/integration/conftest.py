"""Fixtures of the tests that need a real server beside the daemons."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.dev.consul_agent import ConsulAgent
from tools.dev.debian_package import CONSUL, PackageError, install
from tools.dev.run_tests import SERVERS_REQUIRED


@pytest.fixture(scope="session")
def consul_binary() -> Path:
    """A real Consul. Where none can be had, `tools/test` fails; only a pytest started by hand leaves the tests out."""
    try:
        return install(CONSUL)
    except PackageError as error:
        if os.environ.get(SERVERS_REQUIRED):
            pytest.fail(f"no Consul: {error}", pytrace=False)
        pytest.skip(f"no Consul: {error}")


@pytest.fixture
def agent(tmp_path: Path, consul_binary: Path) -> Iterator[ConsulAgent]:
    """A running agent of the test's own."""
    with ConsulAgent(tmp_path / "consul", binary=consul_binary) as running:
        yield running
