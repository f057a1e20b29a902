"""The network that the deployments run on."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.tools.deploy.hosts import Network


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """An empty subnet. Each host's log is in `tmp_path`."""
    with ExitStack() as stack:
        yield Network(tmp_path, stack)
