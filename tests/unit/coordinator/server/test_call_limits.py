"""Admission control in a master, and how overload is reported."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from coordinator.api.v1 import cluster_pb2, session_pb2
from coordinator.common.model.errors import Expired, Overloaded
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.rates import WINDOW_S
from coordinator.server.rpc.call_limits import (
    CALLS_MAX,
    CALLS_PER_PROBE,
    QUEUE_DELAY_S_MAX,
    RETRY_AFTER_S,
    AdmissionControl,
)
from coordinator.server.telemetry.status import find_problems
from tests.unit.coordinator.server.test_status import ALL_WELL, whole_cluster


class Server:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.admission = AdmissionControl("m1", lambda: self.now_s)
        self.started = 0

    async def call(self, method: str, remaining_s: float = 10, until: asyncio.Event | None = None) -> None:
        async def handle(request: None, context: object) -> None:
            self.started += 1
            if until:
                await until.wait()

        await self.admission.guard(method, handle)(None, SimpleNamespace(time_remaining=lambda: remaining_s))


async def test_an_expired_call_does_not_start() -> None:
    """One impatient caller is also not reported as overload."""
    server = Server()
    with pytest.raises(Expired):
        await server.call("ApplyJobs", remaining_s=0)
    assert (server.started, server.admission.rejected_per_s) == (0, 0)


async def test_calls_in_progress_are_bounded() -> None:
    """The excess gets a retry hint, the status still works, and the report ends by itself."""
    server, release = Server(), asyncio.Event()
    calls = asyncio.gather(*(server.call("ApplyJobs", until=release) for _ in range(CALLS_MAX)))
    await asyncio.sleep(0)
    with pytest.raises(Overloaded) as raised:
        await server.call("ApplyJobs")
    received = error_of_detail(encode_error(raised.value))
    assert isinstance(received, Overloaded)
    assert received.retry_after_s == RETRY_AFTER_S
    await server.call("GetStatus")
    release.set()
    await calls
    await server.call("ApplyJobs")
    assert server.admission.rejected_per_s > 0
    server.now_s += WINDOW_S
    assert server.admission.rejected_per_s == 0


async def test_a_long_queue_rejects_the_least_important_calls_first() -> None:
    """Rejections start while the probe is overdue and end when it arrives."""
    server, arrived = Server(), asyncio.Event()
    measuring = asyncio.create_task(server.admission.measure_queue(arrived.wait))
    for _ in range(2 * CALLS_PER_PROBE):
        await server.call("ListJobs")
        await asyncio.sleep(0)
    for rejected, admitted in (("ListJobs", "ListShards"), ("ListShards", "GetStatus")):
        server.now_s += QUEUE_DELAY_S_MAX
        with pytest.raises(Overloaded):
            await server.call(rejected)
        await server.call(admitted)
    arrived.set()
    await asyncio.sleep(0)
    await server.call("ListJobs")
    measuring.cancel()


def test_the_status_reports_overloaded_masters_and_workers() -> None:
    """Workers share one message."""
    metrics = dict.fromkeys(("w1", "w2"), session_pb2.NodeMetrics(rejected_per_s=20))
    inputs = replace(ALL_WELL, masters=[cluster_pb2.Master(id="m1", rejected_per_s=7)], metrics=metrics)
    master, workers = (each.text for each in find_problems(whole_cluster(), inputs))
    assert master.startswith("master m1 is overloaded and rejects 7 calls per second")
    assert "w2 are overloaded and reject 40 requests per second" in workers
