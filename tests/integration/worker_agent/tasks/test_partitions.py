"""A pool that is divided into partitions."""

from dataclasses import replace
from pathlib import Path

from coordinator.common.config.settings import ClusterConfig
from coordinator.features.tasks.settings import PoolSettings
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until


def test_more_partitions_than_slots_are_refused(tmp_path: Path) -> None:
    """Offering a slot to each partition would run more tasks at once than the app allows."""

    def change(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(worker, app="worker_agent.examples.agent:app") for worker in config.workers)
        return replace(
            config, workers=workers, tasks=replace(config.tasks, pools=(PoolSettings("gpt", partitions=64),))
        )

    with Cluster(tmp_path, masters=1, workers=1, change=change) as cluster:
        cluster.start(["w1"])
        wait_until(lambda: cluster.process("w1").exit_status == 1, "the worker exits")
        assert "each partition needs a slot" in cluster.process("w1").last_log_line()
