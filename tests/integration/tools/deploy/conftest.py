"""The network that the deployments run on."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.integration.tools.deploy.hosts import Network


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    """An empty subnet. Afterwards, each host's journal is in its `directory`."""
    with ExitStack() as stack:
        yield Network(tmp_path_factory.mktemp("network"), stack)
