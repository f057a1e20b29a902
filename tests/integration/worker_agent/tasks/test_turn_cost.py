"""The cost of a turn, as listed in worker_agent/README.md. Update that table with these numbers."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until


def one_shard(config: ClusterConfig) -> ClusterConfig:
    return replace(config, placement=replace(config.placement, shards=1))


@pytest.mark.full
def test_a_turn_has_no_further_messages_or_commits(tmp_path: Path) -> None:
    """A version is the number of its shard's commit, so two writes around a turn count the commits between them."""
    app = "tests.support.apps.counted:app"
    with app_cluster(tmp_path, app, workers=1, change=one_shard) as cluster:
        client, commits = cluster.client(), []
        for _ in range(5):
            before = client.state.put("probe", "key", b"").version
            requests = client.tasks.submit("turn", user="ann").result(timeout_s=WAIT_S)
            wait_until(lambda: not any(pool.running for pool in client.pools.list()), "the task has left")
            commits.append(client.state.put("probe", "key", b"").version - before - 1)
        assert requests == {"ReadState": 1, "StartStep": 1, "Append": 3}
        # The submission with its claim, three steps and the outcome. The minimum leaves out background writes.
        assert min(commits) == 5
