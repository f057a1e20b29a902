"""Our side of the Raft benchmark: three `coordinator` processes and the cheapest call that changes state.

That call is CronService.SetJobPaused. It passes through the interceptors and the servicer, is committed and applied,
appends to the event log, is recorded under its request ID, and wakes the leader's controllers. Each write number maps
to one of 1,000 yearly jobs, which are alternately paused and resumed.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from pathlib import Path

import grpc

from coordinator.api.v1 import cluster_pb2, cron_pb2, types_pb2
from coordinator.api.v1.cron_pb2_grpc import CronServiceStub
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import Unreachable
from coordinator.common.rpc.masters import MasterLink, Masters
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from coordinator.server.rpc.call_limits import RETRY_AFTER_S
from tools.benchmarks.raft.load import POLL_S, READY_TIMEOUT_S, Writer
from tools.benchmarks.result import OURS

JOBS = 1_000
"""Matches the number of etcd keys. One ApplyJobs call changes all of them."""
STATUS_TIMEOUT_S = 2.0


def job_spec(number: int, description: str = "") -> types_pb2.CronJobSpec:
    """Build a job that is due only once a year, so that it does not run during the benchmark."""
    return job_spec_to_proto(
        CronJobSpec(id=job_id(number), schedule="0 0 1 1 *", command=("true",), description=description)
    )


def job_id(number: int) -> str:
    """Return the ID of the job that a write number maps to."""
    return f"bench-{number % JOBS}"


def is_pause(number: int) -> bool:
    """Return whether this write pauses its job. Rounds alternate, so every write changes state."""
    return number // JOBS % 2 == 0


def _pause_request(number: int) -> cron_pb2.SetJobPausedRequest:
    return cron_pb2.SetJobPausedRequest(job_id=job_id(number), paused=is_pause(number), request_id=uuid.uuid4().hex)


class OurMember:
    """A client's connection to one master."""

    def __init__(self, masters: Masters, link: MasterLink) -> None:
        self._masters = masters
        self._cron = link.stub(CronServiceStub)
        self._cluster = link.cluster

    async def write(self, number: int, timeout_s: float) -> None:
        """Pause or resume a job. If the master is overloaded, wait and retry; the wait counts as latency."""
        request, deadline_s = _pause_request(number), time.monotonic() + timeout_s
        while True:
            try:
                await self._cron.SetJobPaused(request, timeout=timeout_s)
                return
            except grpc.aio.AioRpcError as error:
                timeout_s = deadline_s - time.monotonic() - RETRY_AFTER_S
                if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED or timeout_s <= 0:
                    raise
            await asyncio.sleep(RETRY_AFTER_S)

    async def write_with_library(self, number: int, timeout_s: float) -> None:
        """Pause or resume a job through the client library, which batches concurrent calls."""
        await self._masters.call(
            lambda link: link.stub(CronServiceStub).SetJobPaused, _pause_request(number), timeout_s
        )

    async def write_many(self, number: int, timeout_s: float) -> int:
        """Update the definitions of all jobs in one call."""
        request = cron_pb2.ApplyJobsRequest(
            jobs=[job_spec(job, f"version {number}") for job in range(JOBS)], request_id=uuid.uuid4().hex
        )
        response = await self._cron.ApplyJobs(request, timeout=timeout_s)
        return len(response.created) + len(response.changed)

    async def raft_position(self) -> tuple[bool, int]:
        """Return whether the master is the leader, and its applied index."""
        response = await self._cluster.GetMaster(cluster_pb2.GetMasterRequest(), timeout=STATUS_TIMEOUT_S)
        master = response.master
        return master.role == "leader", master.applied_index if master.leader_id else 0

    async def close(self) -> None:
        """Close the connection."""
        await self._masters.close()


class OurCluster:
    """Three masters in one directory."""

    name = OURS

    def __init__(self, directory: Path) -> None:
        self._cluster = LocalCluster(directory, masters=3, workers=0)
        self.ids = self._cluster.master_ids
        self.addresses = {master.id: master.grpc_address for master in self._cluster.config.masters}

    def process(self, member_id: str) -> Daemon:
        """Return a master's process."""
        return self._cluster.process(member_id)

    async def connect(self, member_id: str) -> OurMember:
        """Open a new connection."""
        give_up_at_s = time.monotonic() + READY_TIMEOUT_S
        while True:
            address, credentials = self.addresses[member_id], self._cluster.credentials()
            masters = Masters([address], timeout_s=READY_TIMEOUT_S, credentials=credentials)
            try:
                return OurMember(masters, await masters.connect(address, READY_TIMEOUT_S))
            except Unreachable:
                # A starting master briefly probes its port before gRPC listens on it.
                await masters.close()
                if time.monotonic() > give_up_at_s:
                    raise
                await asyncio.sleep(POLL_S)

    async def prepare(self, writer: Writer) -> None:
        """Create the jobs. The leader has bootstrapped the cluster by this point."""
        await writer.write_many(0, READY_TIMEOUT_S)

    def close(self) -> None:
        """Kill all masters."""
        self._cluster.close()
