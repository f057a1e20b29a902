"""The stream benchmark reads whole replies from a real cluster and from its peer."""

from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tools.benchmarks.stream.benchmark import measure
from tools.benchmarks.stream.systems import APP, PROVIDER, System, running_peer
from tools.dev.models import api_server

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, llm=replace(config.llm, base_url=url))

    directory = tmp_path_factory.mktemp("stream")
    with api_server(PROVIDER) as url, app_cluster(directory, APP, workers=1, change=change) as running:
        yield running


async def check_one_turn(system: System) -> None:
    emit = Mock()
    assert await measure(emit, system, "30", duration_s=0.2) == 0
    results = {call.args[1]: call.args for call in emit.call_args_list}
    assert results["cpu_ms_per_turn"][2] > 0
    assert len(results["token_delay_ms"][5]) == 200


async def test_every_token_of_ours_is_measured(cluster: LocalCluster) -> None:
    await check_one_turn(System.of_cluster(cluster))


async def test_every_token_of_the_peer_is_measured(cluster: LocalCluster) -> None:
    with running_peer(cluster.config.llm.base_url) as peer:
        await check_one_turn(peer)
