"""The stream benchmark reads whole replies from a real cluster, and gives up at its time limit."""

from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S
from tools.benchmarks.stream.benchmark import APP, PROVIDER, SOURCES, Size, measure
from tools.benchmarks.stream.reader import Source
from tools.dev.models import api_server

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, llm=replace(config.llm, base_url=url))

    directory = tmp_path_factory.mktemp("stream")
    with api_server(PROVIDER) as url, app_cluster(directory, APP, workers=1, change=change) as running:
        yield running


@pytest.mark.parametrize("source", SOURCES)
async def test_every_token_is_measured(cluster: LocalCluster, source: Source) -> None:
    emit = Mock()
    assert await measure(emit, cluster, source, Size(users=2, turns=1, limit_s=WAIT_S, tokens=5)) == 0
    results = {call.args[1]: call.args for call in emit.call_args_list}
    assert results["cpu_ms_per_token"][2] > 0
    assert len(results["token_delay_ms"][5]) == 10


async def test_turns_that_outlast_the_limit_fail_even_if_they_were_never_sent(cluster: LocalCluster) -> None:
    assert await measure(Mock(), cluster, "emit", Size(users=1, turns=3, limit_s=0.1, tokens=5)) == 3
