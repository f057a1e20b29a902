"""Masters that the tests of one module share."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.raft.cluster import RaftCluster, cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def masters(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[RaftCluster]:
    """Run three masters on the module's event loop, which its tests must use too."""
    async with cluster(tmp_path_factory.mktemp("raft")) as running:
        yield running
