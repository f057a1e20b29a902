"""The cost of a turn, as listed in worker_agent/README.md. Update that table with these numbers."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.calls import read_counts
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.counted:app"
CALLS_REACHED = {"counted_turn": 4_950, "counted_nothing": 2_260}
"""A task may make a tenth more."""
STARTUP = """
import sys
if any(each.endswith(("worker-agent", "gateway.process")) for each in sys.orig_argv):
    from tests.support.calls import count_in
    count_in({directory!r})
"""


def one_shard(config: ClusterConfig) -> ClusterConfig:
    return replace(config, placement=replace(config.placement, shards=1))


@pytest.mark.full
def test_a_turn_has_no_further_messages_or_commits(tmp_path: Path) -> None:
    """A version is the number of its shard's commit, so two writes around a turn count the commits between them."""
    with app_cluster(tmp_path, APP, workers=1, change=one_shard) as cluster:
        client, commits = cluster.client(), []
        for _ in range(5):
            before = client.state.put("probe", "key", b"").version
            requests = client.tasks.submit("turn", user="ann").result(timeout_s=WAIT_S)
            wait_until(lambda: not any(pool.running for pool in client.pools.list()), "the task has left")
            commits.append(client.state.put("probe", "key", b"").version - before - 1)
        assert requests == {"ReadState": 1, "StartStep": 1, "Append": 3}
        # The submission with its claim, three steps and the outcome. The minimum leaves out background writes.
        assert min(commits) == 5


@pytest.mark.full
def test_a_task_makes_no_more_python_calls(tmp_path: Path) -> None:
    """Count them in both workers and the handler process. The minimum of many tasks leaves out periodic work."""
    (tmp_path / "sitecustomize.py").write_text(STARTUP.format(directory=str(tmp_path)))
    with app_cluster(tmp_path, APP, change=one_shard) as cluster:
        client, counts = cluster.client(), {}
        address = client.tasks.catalog().instances[client.shards.list().shards[0].primary].gateway_address
        headers = {"Authorization": f"Bearer {client.tokens.create('counter')}"}
        with closing(HTTPConnection(address, timeout=WAIT_S)) as http:
            for name in CALLS_REACHED:
                in_workers, in_handlers = [], []
                for _ in range(60):
                    before = read_counts(tmp_path)
                    http.request("POST", f"/v1/tasks/{name}?user=ann&wait_s=45", "{}", headers)
                    in_handlers.append(json.load(http.getresponse())["result"])
                    in_workers.append(read_counts(tmp_path) - before)
                counts[name] = min(in_workers) + min(filter(None, in_handlers))
    assert all(0.7 < counts[name] / reached <= 1.1 for name, reached in CALLS_REACHED.items()), counts
