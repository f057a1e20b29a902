"""A small real cluster whose workers run an app. Share one per test module:

@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("cluster"), "tests.support.apps.sdk:app") as running:
        yield running
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT

EXAMPLE_APP = "worker_agent.examples.agent:app"


@contextmanager
def app_cluster(
    directory: Path,
    app: str = EXAMPLE_APP,
    *,
    masters: int = 1,
    workers: int = 2,
    change: Callable[[ClusterConfig], ClusterConfig] = lambda config: config,
    deferred: Sequence[str] = (),
    **worker_settings: Any,
) -> Iterator[LocalCluster]:
    """Start a cluster with four shards and fast retries, and wait until every worker takes tasks.

    The app's module may be in the repository or in `directory`. The `deferred` workers wait for `start_all`.
    """
    worker_settings.setdefault("step_grace_s", worker_settings.get("stop_grace_s", 5.0))

    def configure(config: ClusterConfig) -> ClusterConfig:
        return change(
            replace(
                config,
                placement=replace(config.placement, shards=4, replicas=min(workers, 2)),
                tasks=replace(config.tasks, backoff_s=0.05),
                worker=replace(config.worker, app=app, **worker_settings),
                workers=tuple(replace(worker, app=app, **worker_settings) for worker in config.workers),
            )
        )

    with (
        pytest.MonkeyPatch.context() as patch,
        Cluster(directory, masters=masters, workers=workers, change=configure) as cluster,
    ):
        patch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        if modules := list(directory.glob("*.py")):
            (links := directory / "modules").mkdir()  # Handlers cannot write to a directory on PYTHONPATH.
            for module in modules:
                (links / module.name).symlink_to(module)
            patch.setenv("PYTHONPATH", str(links), prepend=os.pathsep)
        cluster.start(each for each in cluster.master_ids + cluster.worker_ids if each not in deferred)
        cluster.wait_ready()
        wait_for_instances(cluster)
        yield cluster


def start_all(cluster: LocalCluster) -> None:
    """Start the daemons that are not running, and wait until every worker takes tasks."""
    cluster.start()
    cluster.wait_ready()
    wait_for_instances(cluster)


def wait_for_instances(cluster: LocalCluster) -> None:
    """Wait until every running worker with an app can be assigned tasks in each of its pools."""
    without_app = {worker.id for worker in cluster.config.workers if not worker.app}
    running = {each for each in cluster.worker_ids if cluster.process(each).process_id} - without_app
    client = cluster.client()

    def is_ready() -> bool:
        cluster.raise_if_dead()
        registered = client.tasks.catalog().instances
        routable = {
            (pool.name, instance.id)
            for pool in client.pools.list()
            for instance in pool.instances
            if instance.slots and not instance.excluded_reason
        }
        return running <= set(registered) and all(
            (pool, worker) in routable for worker in running for pool in registered[worker].slots
        )

    wait_until(is_ready, f"{sorted(running)} take tasks")


def rehearse_test_app(cluster: LocalCluster) -> Any:
    """Return the report of `clusterctl deploy --dry-run`, for a cluster whose app is in tests/support."""
    with tempfile.TemporaryDirectory() as scratch:  # In the checkout, the command would pack all of it.
        shutil.copytree(ROOT / "tests/support", Path(scratch, "tests/support"))
        Path(scratch, "tests/__init__.py").touch()
        command = ["deploy", "--dry-run", "-o", "json"]
        done = run_clusterctl("--config", cluster.config_path, *command, directory=Path(scratch))
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)
