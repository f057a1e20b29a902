"""Real masters under many concurrent calls."""

import asyncio
import datetime
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import pytest

from coordinator.api.v1 import cluster_pb2, cron_pb2
from coordinator.api.v1.cluster_pb2_grpc import BatchServiceStub
from coordinator.api.v1.cron_pb2_grpc import CronServiceStub
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest, Overloaded, Refused
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.masters import Masters
from coordinator.common.tls.certificates import Identity, Role, issue
from coordinator.common.tls.credentials import load_credentials
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S
from tools.benchmarks.raft.ours import job_id, job_spec

JOBS = 100
PAUSE = "/coordinator.v1.CronService/SetJobPaused"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=1_024))

    with Cluster(tmp_path_factory.mktemp("cluster"), workers=0, change=change) as running:
        running.start()
        running.wait_leader()
        yield running


@pytest.fixture
async def masters(cluster: LocalCluster) -> AsyncIterator[Masters]:
    """Yield a client connected to the leader."""
    leader = await asyncio.to_thread(cluster.wait_leader)
    addresses = [master.grpc_address for master in cluster.config.masters if master.id == leader]
    client = Masters(addresses, timeout_s=WAIT_S, credentials=cluster.credentials())
    yield client
    await client.close()


async def status(masters: Masters) -> cluster_pb2.GetStatusResponse:
    return await masters.call(lambda link: link.cluster.GetStatus, cluster_pb2.GetStatusRequest())


async def test_concurrent_changes_share_log_entries_but_not_results(masters: Masters) -> None:
    """Every other job exists, and exactly the calls for the missing ones are refused."""
    jobs = cron_pb2.ApplyJobsRequest(jobs=map(job_spec, range(0, JOBS, 2)))
    await masters.call(lambda link: link.stub(CronServiceStub).ApplyJobs, jobs)
    before = await status(masters)
    requests = [cron_pb2.SetJobPausedRequest(job_id=job_id(number), paused=True) for number in range(JOBS)]
    calls = [masters.call(lambda link: link.stub(CronServiceStub).SetJobPaused, each) for each in requests]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, results)) == [cron_pb2.SetJobPausedResponse, Refused] * (JOBS // 2)
    assert all(job_id(number) in str(results[number]) for number in range(1, JOBS, 2))
    assert (await status(masters)).index - before.index < JOBS


async def test_a_batch_grants_no_rights(cluster: LocalCluster, masters: Masters) -> None:
    """A service may send batches, but not pause a job, read a backup or nest batches through one."""
    issue(cluster.certificates, Identity(cluster.config.name, Role.SERVICE, "web"), datetime.datetime.now(datetime.UTC))
    service = Masters(masters.addresses, timeout_s=WAIT_S, credentials=load_credentials(cluster.certificates, "web"))

    async def error_codes(method: str) -> list[str]:
        request = cluster_pb2.CallBatchRequest(method=method, requests=[b"", b"\xff"])
        response = await service.call(lambda link: link.stub(BatchServiceStub).CallBatch, request)
        return [result.error.code for result in response.results]

    try:
        for _ in range(2):
            assert await error_codes(PAUSE) == ["Forbidden", "InvalidRequest"]
        for method in ("ClusterService/Backup", "BatchService/CallBatch", "Unknown"):
            with pytest.raises(InvalidRequest, match="cannot be batched"):
                await error_codes(f"/coordinator.v1.{method}")
    finally:
        await service.close()


@pytest.mark.cpu_bound
@pytest.mark.full
async def test_a_flood_is_rejected_and_reported_without_an_election(masters: Masters) -> None:
    """Hundreds of callers repeat an expensive read until the leader rejects some."""
    link, before, rejections = await masters.any(), await status(masters), list[Overloaded]()
    request = cluster_pb2.LocateKeysRequest(keys=map(str, range(3_000)))

    async def flood() -> None:
        while not rejections:
            try:
                with translate_rpc_errors(link.address):
                    await link.cluster.LocateKeys(request, timeout=WAIT_S)
            except Overloaded as error:
                rejections.append(error)

    await asyncio.gather(*(flood() for _ in range(500)))
    after = await status(masters)
    assert rejections[0].retry_after_s > 0
    assert any(f"master {before.leader_id} is overloaded" in problem for problem in after.problems)
    assert after.term == before.term
    await link.cluster.LocateKeys(request, timeout=WAIT_S)
    await link.cluster.PlanRebalance(cluster_pb2.PlanRebalanceRequest(), timeout=WAIT_S)
