"""Tasks on real processes while their users' shard splits, moves and fails over."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.v1 import task_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.router import task_result
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign

USERS = [f"user{number}" for number in range(12)]
ROUND = 6


async def test_every_task_finishes_once(tmp_path: Path) -> None:
    """Each pipeline item has one outcome, histories are complete and ordered, and no completed step runs again."""
    (steps := tmp_path / "steps").mkdir()

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=3, replicas=2),
            tasks=TaskSettings(lease_s=4, backoff_s=0.1),
            workers=tuple(replace(each, app="tests.support.apps.failover:app") for each in config.workers),
        )

    with Cluster(tmp_path / "cluster", masters=1, workers=4, change=configure) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        admin, addresses = cluster.client(), [cluster.config.masters[0].grpc_address]

        def shard_id() -> int:
            return admin.shards.locate([USERS[0]]).locations[0].shard_id

        def host() -> str:
            return admin.shards.locate([USERS[0]]).locations[0].primary

        def split() -> None:
            wait_until(lambda: admin.shards.split(shard_id()), "the split is accepted")

        def move() -> None:
            admin.nodes.drain(before := host())
            wait_until(lambda: host() != before, "the shard moves")

        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as client:
            router = client.task_router
            while len((await router.catalog.refresh()).instances) < 4:
                cluster.raise_if_dead()
            faults = (split, move, lambda: cluster.kill(host()))
            for index, fault in enumerate(faults):
                items = [(user, index * ROUND + offset) for offset in range(ROUND) for user in USERS]
                submissions = [
                    task_pb2.TaskSubmission(
                        name="append_and_sum", user=user, arguments=json.dumps({"number": n, "directory": str(steps)})
                    )
                    for user, n in items
                ]
                ids = [outcome.id for outcome in await asyncio.gather(*map(router.submit, submissions))]
                results = asyncio.gather(*map(router.wait, ids))
                await router.wait(ids[0])
                await asyncio.to_thread(fault)
                assert [int(task_result(task)) for task in await results] == [sum(range(n + 1)) for _, n in items]

            count = len(faults) * ROUND
            for user in USERS:
                assert [json.loads(entry.value) async for entry in client.state.scan(user)] == [list(range(count))]
            assert len(list(steps.iterdir())) == count * len(USERS)

            # A plain gRPC caller may call any worker, which routes for it.
            other = next(
                view.node
                for view in admin.nodes.list().nodes
                if view.node.id != host() and cluster.process(view.node.id).process_id
            )
            stub = (await router.calls.connect(other.grpc_address, router.calls.clock(WAIT_S))).tasks
            task_id = (await stub.SubmitTasks(task_pb2.SubmitTasksRequest(tasks=submissions[:1]))).outcomes[0].id
            streamed = [each async for each in stub.StreamTask(task_pb2.StreamTaskRequest(id=task_id))]
            assert [output.value for each in streamed for output in each.output] == [str(count + 1)]
            (waited,) = [each async for each in stub.WaitTasks(task_pb2.WaitTasksRequest(ids=[task_id]))]
            assert waited.tasks[0] == streamed[-1].task
            listed = await stub.ListTasks(task_pb2.ListTasksRequest(pool="sum", limit=1000))
            assert len(listed.tasks) == count * len(USERS) + 1

        address = next(view.node.http_address for view in admin.nodes.list().nodes if view.node.id == host())
        with await asyncio.to_thread(urllib.request.urlopen, f"http://{address}/metrics") as response:
            assert b'task_latency_seconds_count{class="P2",milestone="start",pool="chat"}' in response.read()
        assert not [log for log in (cluster.directory / "logs").iterdir() if "internal error" in log.read_text()]
