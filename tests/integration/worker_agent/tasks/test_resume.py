"""Tasks continue after a worker dies, and graceful restarts fail no request. No test could outlast a lease."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import psutil
import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, unique_name
from tests.support.waiting import WAIT_S
from tools.benchmarks.resume.faults import fail_holder
from tools.benchmarks.resume.fleet import ROLES, STATEFUL, Fleet, Role, configure, started
from tools.benchmarks.resume.restarts import PATHS, Path, restart_under_load

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX signals")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        placement, tasks = replace(config.placement, shards=6), replace(config.tasks, lease_s=3600)
        return configure(replace(config, placement=placement, tasks=tasks))

    with Cluster(tmp_path_factory.mktemp("resume"), masters=1, workers=STATEFUL + 1, change=change) as cluster:
        yield cluster


@pytest.fixture
async def fleet(cluster: LocalCluster) -> AsyncIterator[Fleet]:
    async with started(cluster) as fleet:
        yield fleet


async def test_a_stopping_instance_runs_the_tasks_that_were_on_their_way(fleet: Fleet) -> None:
    """It looks idle when it sees the signal, because it has not read its assignments yet."""
    worker_id, router = await fleet.find("stateless"), fleet.client.task_router
    process = psutil.Process(fleet.cluster.process(worker_id).process_id)
    process.suspend()
    process.terminate()
    try:
        async with asyncio.timeout(WAIT_S):
            while True:
                handle = await fleet.client.tasks.submit("turn", user=unique_name("ann"), priority="P3", attempts_max=1)
                if worker_id in (each.instance_id for each in (await router.get(handle.id)).attempts):
                    break
    finally:
        process.resume()
    assert await handle.result(timeout_s=WAIT_S) == 1
    await asyncio.to_thread(fleet.cluster.process(worker_id).wait)


@pytest.mark.parametrize("role", ROLES)
async def test_the_tasks_of_a_killed_worker_finish_once_elsewhere(fleet: Fleet, role: Role) -> None:
    _, tasks = await fail_holder(fleet, await fleet.find(role), signal.SIGKILL)
    assert all("refused a connection" in task.attempts[0].error for task in tasks)


@pytest.mark.campaign
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("path", PATHS)
async def test_a_graceful_restart_fails_no_request(fleet: Fleet, path: Path, role: Role) -> None:
    assert not (await restart_under_load(fleet, await fleet.find(role), path, WAIT_S)).failures
