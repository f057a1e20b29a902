"""More launches than the workers have slots for: the excess is dropped or starts late, but never starts twice."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.cron_chaos import command, read_sink
from tests.support.waiting import WAIT_S, wait_until

JOBS = 40
LOAD_S = 12.0

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.campaign, pytest.mark.skipif(sys.platform == "win32", reason="the jobs are of the shell")]


def one_slot(config: ClusterConfig) -> ClusterConfig:
    """Limit each worker to one launch at a time, and shorten the dispatch timeout."""
    return replace(
        config,
        worker=replace(config.worker, launches_max=1),
        workers=tuple(replace(worker, launches_max=1) for worker in config.workers),
        placement=replace(config.placement, shards=8),
        cron=replace(config.cron, dispatch_timeout_s=2.0),
    )


async def test_started_attempt_is_never_retried_under_overload(tmp_path: Path) -> None:
    """With three times more work than slots, a launch is never retried after an earlier attempt has started."""
    sink = tmp_path / "sink"
    specs = [
        records.CronJobSpec(
            id=f"job-{number}",
            schedule="* * * * * *",
            time_zone="UTC",
            priority_class=4,
            command=command(str(sink), "sleep 0.1"),
            timeout_s=20.0,
            overlap="allow",
            overlap_limit=100,
            catch_up="none",
            start_deadline_s=60.0,
            retry="on_lost",
            attempts_max=5,
            retry_backoff_s=0.2,
            retry_backoff_s_max=1.0,
        )
        for number in range(JOBS)
    ]
    with Cluster(tmp_path / "cluster", masters=3, workers=2, change=one_slot) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as client:
            await client.cron.apply(specs)
            await asyncio.sleep(LOAD_S)
            seen = read_sink(sink.read_text())
        # A clean stop ends the runs. After a kill, they would keep writing.
        await asyncio.to_thread(cluster.stop, cluster.worker_ids)
        cluster.raise_if_dead()
    again = {time: begun for time, begun in seen.begun.items() if len(begun) > 1}
    log.info("%d launches began, %d of them again", len(seen.begun), len(again))
    assert seen.problems == []
    assert again == {}
    assert len(seen.begun) > LOAD_S


class UnforkedCluster(Cluster):
    """Its daemons inherit the test's CPU affinity."""

    daemon_class = LocalCluster.daemon_class  # type: ignore[assignment]


@pytest.fixture
def one_core() -> Iterator[None]:
    """Pin the cluster that the test starts to one core, where the system can."""
    if sys.platform != "linux":
        yield
        return
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    yield
    os.sched_setaffinity(0, cores)


@pytest.mark.usefixtures("one_core")
@pytest.mark.timeout(8 * WAIT_S)
def test_a_burst_runs_once_and_keeps_the_sessions(tmp_path: Path) -> None:
    """2,000 jobs due in one second each run once; status reports the backlog and no worker reconnects."""
    sink, gate = tmp_path / "sink", tmp_path / "gate"
    sink.touch()
    names = [f"job-{number:04}" for number in range(2_000)]
    # The gate holds the backlog until status has shown it, however fast the machine is.
    script = f"until [ -e '{gate}' ]; do sleep 1; done; echo $LAUNCH_JOB >> '{sink}'"
    with UnforkedCluster(tmp_path / "cluster", masters=3, workers=3, tests_elections=True) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client(timeout_s=WAIT_S)
        due = time.gmtime(time.time() + 40)  # A job created after this would not run, and a busy master is slow.
        schedule = f"{due.tm_sec} {due.tm_min} * * * *"
        client.cron.apply(
            records.CronJobSpec(id=name, schedule=schedule, command=["sh", "-c", script], start_deadline_s=600)
            for name in names
        )
        wait_until(lambda: any("cron backlog" in line for line in client.status().problems), "the warning", 2 * WAIT_S)
        gate.touch()
        wait_until(lambda: len(sink.read_text().split()) >= len(names), "all runs", 4 * WAIT_S)
        wait_until(lambda: not client.status().launches_in_progress, "all results")
        assert sorted(sink.read_text().split()) == names
        for worker_id in cluster.worker_ids:
            assert "session lost" not in (cluster.directory / "logs" / f"{worker_id}.log").read_text()


def test_jobs_that_keep_computing_leave_the_cluster_working(tmp_path: Path) -> None:
    """With a busy process in every slot, writes succeed and no worker reconnects."""
    sink = tmp_path / "sink"
    sink.touch()
    script = f"echo $LAUNCH_JOB >> '{sink}'; while :; do :; done"
    with Cluster(tmp_path / "cluster", masters=3, workers=3, tests_elections=True) as cluster:
        cluster.start()
        cluster.wait_ready()
        client, leader = cluster.client(timeout_s=WAIT_S), cluster.wait_leader()
        names = [f"job-{number}" for number in range(sum(worker.launches_max for worker in cluster.config.workers))]
        client.cron.apply(
            records.CronJobSpec(id=name, schedule="*/5 * * * * *", command=["sh", "-c", script]) for name in names
        )
        wait_until(lambda: len(sink.read_text().split()) >= len(names), "every slot is busy")
        for number in range(200):
            client.state.put(f"user-{number}", "key", b"value")
        assert sorted(sink.read_text().split()) == sorted(names)
        assert cluster.wait_leader() == leader
        for worker_id in cluster.worker_ids:
            assert "session lost" not in (cluster.directory / "logs" / f"{worker_id}.log").read_text()
