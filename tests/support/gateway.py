"""Start a small cluster whose workers serve the gateway."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

GATEWAY_MODULE = "worker_agent.tasks.gateway.process"


@contextmanager
def gateway_cluster(directory: Path, *workers: dict[str, Any]) -> Iterator[LocalCluster]:
    """Run one master and a worker for each dictionary of settings, and wait until all have registered the app."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=4, replicas=1),
            tasks=replace(config.tasks, lease_s=3),
            workers=tuple(
                replace(worker, app="tests.support.apps.gateway:app", **settings)
                for worker, settings in zip(config.workers, workers, strict=True)
            ),
        )

    with Cluster(directory, masters=1, workers=len(workers), change=configure) as cluster:
        cluster.start()
        cluster.wait_ready()
        tasks = cluster.client().tasks
        wait_until(lambda: len(tasks.catalog().instances) == len(workers), "every worker has registered the app")
        yield cluster


def gateway_process(cluster: LocalCluster, worker_id: str) -> psutil.Process:
    """Return the process that serves a worker's gateway: its child, or a stateless worker itself."""
    worker = psutil.Process(cluster.process(worker_id).process_id)
    for child in worker.children():
        with suppress(psutil.NoSuchProcess):
            if GATEWAY_MODULE in child.cmdline():
                return child
    return worker


def gateway_address(cluster: LocalCluster, worker_id: str) -> str:
    """Return the host:port of a worker's gateway."""
    with cluster.client() as client:  # Tests call this for each request, and an open client keeps a thread busy.
        return client.tasks.catalog().instances[worker_id].gateway_address
