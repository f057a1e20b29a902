"""The network that the deployments run on."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.tools.deploy.hosts import Network


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """An empty subnet. Each host's log is in `tmp_path`."""
    if subprocess.call("unshare --net --mount ip link add type veth", shell=True):
        pytest.skip("needs root, network namespaces and iproute2")
    with ExitStack() as stack:
        yield Network(tmp_path, stack)
