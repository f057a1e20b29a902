"""A real master that is behind the start of the leader's log installs a snapshot and stays responsive meanwhile."""

from __future__ import annotations

import threading
import urllib.error
import urllib.request
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from tests.support.cluster import Cluster
from tests.support.faults.chaos import job
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

JOBS = 200
JOB_BYTES = 100_000
"""With JOBS, this makes 20 MB of state, or about 80 chunks."""
CHUNKS_MIN = 50


def with_snapshots(config: ClusterConfig) -> ClusterConfig:
    """Take snapshots often enough that a lagging master needs one."""
    return replace(config, raft=replace(config.raft, snapshot_entries=100))


def get(url: str) -> str:
    """Return the response body, whatever the status code."""
    try:
        with urllib.request.urlopen(url, timeout=WAIT_S) as response:
            return str(response.read(), "utf-8")
    except urllib.error.HTTPError as error:
        with error:
            return str(error.read(), "utf-8")


def chunks_received(address: str) -> float:
    """Return the number of snapshot chunks that a master has received."""
    lines = get(f"http://{address}/metrics").splitlines()
    wanted = 'coordinator_peer_messages_total{direction="received",type="install_snapshot"}'
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(wanted))


class HealthWatch(threading.Thread):
    """Polls /health and counts the responses."""

    def __init__(self, address: str) -> None:
        super().__init__(daemon=True)
        self.answered = 0
        self.unanswered = 0
        self.is_over = threading.Event()
        self._url = f"http://{address}/health"

    def run(self) -> None:
        while not self.is_over.wait(0.01):
            try:
                get(self._url)
            except OSError:
                # Ignore failures before the first response, when the port is not open yet.
                self.unanswered += bool(self.answered)
                continue
            self.answered += 1


def test_health_is_answered_while_a_snapshot_is_installed(tmp_path: Path) -> None:
    """/health keeps responding while 20 MB of state is received in chunks, verified and installed."""
    with Cluster(tmp_path, masters=3, workers=0, change=with_snapshots) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        away = next(one for one in cluster.master_ids if one != leader)
        cluster.kill(away)
        client = cluster.client()
        made = [f"job-{number}" for number in range(JOBS)]
        for job_id in made:
            client.cron.apply([job(job_id, "x" * JOB_BYTES)])
        kept = tmp_path / "data" / leader / "snapshot.previous"
        wait_until(kept.exists, "the log is cut behind two snapshots")

        address = next(one.http_address for one in cluster.config.masters if one.id == away)
        watch = HealthWatch(address)
        watch.start()
        cluster.start([away])
        alone = cluster.client([away])

        def has_last() -> bool:
            return len(alone.cron.list(job_id=made[-1], stale=True).jobs) == 1

        wait_until(lambda: watch.answered, "it answers")
        wait_until(lambda: chunks_received(address) >= CHUNKS_MIN, "chunks come in")
        wait_until(has_last, "it has the last job")
        watch.is_over.set()
        watch.join(WAIT_S)
        assert not watch.is_alive()
        assert watch.unanswered == 0
        assert watch.answered > 10
