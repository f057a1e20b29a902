"""Fixtures of the tests that need a real server beside the daemons."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.dev.consul_agent import ConsulAgent
from tests.support.programs import require_program
from tools.dev.debian_package import CONSUL


@pytest.fixture(scope="session")
def consul_binary() -> Path:
    """The Consul executable."""
    return require_program(CONSUL)


@pytest.fixture
def agent(tmp_path: Path, consul_binary: Path) -> Iterator[ConsulAgent]:
    """A running agent of the test's own."""
    with ConsulAgent(tmp_path / "consul", binary=consul_binary) as running:
        yield running
