"""What the commands say while workers are drained and returned to service."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from coordinator.api.records import CronJobSpec
from coordinator.common.config.settings import ClusterConfig
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

LABELS = {"w1": (("disk", "nvme"), ("gpu", "yes")), "w2": (("disk", "nvme"),)}


def configure(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        placement=replace(config.placement, shards=4, replicas=1, move_cooldown_s=10.0),
        workers=tuple(replace(worker, labels=LABELS[worker.id]) for worker in config.workers),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("draining"), masters=1, workers=2, change=configure) as running:
        running.start()
        running.wait_ready()
        yield running


def run(cluster: Cluster, command: str, status: int = 0) -> str:
    """Run a command that must exit with `status`, and return its output on one line."""
    done = run_clusterctl("--config", cluster.config_path, *command.split(), merges_output=True)
    assert done.returncode == status, done.stdout
    return " ".join(done.stdout.split())


def test_a_drain_that_would_strand_a_job_is_refused(cluster: Cluster) -> None:
    """The error names the job and its labels, and not a job that another worker can take."""
    client = cluster.client()
    client.cron.apply(
        CronJobSpec(id=job_id, schedule="0 0 1 1 *", command=["true"], required_labels=labels)
        for job_id, labels in (("train", {"gpu": "yes"}), ("compact", {"disk": "nvme"}))
    )
    try:
        wait_until(lambda: all(view.job.owner for view in client.cron.list().jobs), "the jobs have owners")
        for command in ("nodes drain w1 --dry-run", "nodes drain w1"):
            assert "cron jobs of w1: train; start a worker with the labels gpu=yes," in run(cluster, command, status=1)
        run(cluster, "nodes drain w2 --dry-run")
    finally:
        client.cron.delete("train")
        client.cron.delete("compact")


def test_waiting_for_the_balance_outlasts_the_cooldown(cluster: Cluster) -> None:
    """Every shard has just moved, so at first no move to the returning worker is active or planned."""
    for node in ("w1", "w2"):
        run(cluster, f"nodes drain {node} --wait --force")
        run(cluster, f"nodes undrain {node}")
    run(cluster, "rebalance wait")
    assert all(view.replicas for view in cluster.client().nodes.list().nodes)
