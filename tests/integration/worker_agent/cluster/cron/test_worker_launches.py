"""Launches on the real worker agent, against a fake master: stops, lease expiry and output."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
from grpc import aio

from coordinator.api.v1 import launch_pb2, launch_pb2_grpc, session_pb2, types_pb2
from coordinator.common.model.clock import monotonic_s
from coordinator.common.runtime.processes import is_alive
from tests.integration.worker_agent.test_worker_agent import running, write_config
from tests.support.fakes.leader import FakeMaster, FakeSession
from tests.support.waiting import WAIT_S
from worker_agent.base.process.finder import wait_for_exit
from worker_agent.cluster.session import driver

TOKEN = session_pb2.LaunchToken(job_id="tick", scheduled_at_unix_ms=1_767_268_800_000, attempt=1)
RUNS_ON = "import os, time; os.write(1, b'up %d\\n' % os.getpid()); time.sleep(600)"


def order_of(source: str, token: session_pb2.LaunchToken = TOKEN) -> session_pb2.LaunchDispatch:
    """Build a dispatch that runs the given Python source."""
    return session_pb2.LaunchDispatch(
        launch=types_pb2.Launch(
            job_id=token.job_id, scheduled_at_unix_ms=token.scheduled_at_unix_ms, attempt=token.attempt, worker="w1"
        ),
        spec=types_pb2.CronJobSpec(id=token.job_id, command=[sys.executable, "-c", source], timeout_s=600.0),
    )


@pytest.fixture
async def master() -> AsyncIterator[FakeMaster]:
    played = FakeMaster("m1")
    await played.start()
    yield played
    await played.stop()


async def output_of(address: str, *, follow: bool) -> AsyncIterator[bytes]:
    """Yield the run's output as the worker streams it."""
    request = launch_pb2.ReadOutputRequest(
        job_id=TOKEN.job_id, scheduled_at_unix_ms=TOKEN.scheduled_at_unix_ms, follow=follow
    )
    async with aio.insecure_channel(address) as channel:
        async for answer in launch_pb2_grpc.LaunchServiceStub(channel).ReadOutput(request, timeout=WAIT_S):
            assert answer.attempt == TOKEN.attempt
            if answer.data:
                yield answer.data


async def process_of(address: str) -> psutil.Process:
    """Return the run's process, identified by the process id that it prints."""
    async for data in output_of(address, follow=True):
        return psutil.Process(int(data.split()[1]))
    raise AssertionError("the run has ended")


async def heartbeat_names(session: FakeSession, *tokens: session_pb2.LaunchToken) -> None:
    """Wait for a heartbeat that lists exactly these launches."""
    while list((await session.next("heartbeat")).launches) != list(tokens):
        pass


async def test_a_short_run_is_reported_once(
    tmp_path: Path, master: FakeMaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run that ends quickly sends no start report. Its final report includes the start time."""
    monkeypatch.setattr(driver, "START_REPORT_DELAY_S", 2 * WAIT_S)
    async with running(tmp_path, master):
        session = await master.session()
        await session.next("heartbeat")
        await session.say(launch_dispatch=order_of(""))
        report = await session.next("launch_report")
        assert report.state == types_pb2.LAUNCH_STATE_SUCCEEDED
        assert 0 < report.started_unix_ms <= report.finished_unix_ms


async def test_a_stop_reaches_the_run_and_its_subscriber(tmp_path: Path, master: FakeMaster) -> None:
    """Heartbeats list a launch until its ack. A stop ends the run as CANCELLED and closes its output stream."""
    async with running(tmp_path, master, stop_grace_s=0.5) as (agent, _):
        session = await master.session()
        await session.next("heartbeat")
        await session.say(launch_dispatch=order_of(RUNS_ON))
        assert (await session.next("launch_report")).state == types_pb2.LAUNCH_STATE_RUNNING
        process = await process_of(agent.grpc_address)
        await heartbeat_names(session, TOKEN)
        followed = [data async for data in output_of(agent.grpc_address, follow=False)]
        assert followed == [b"up %d\n" % process.pid]
        following = asyncio.create_task(collect(agent.grpc_address))
        await session.say(launch_stop=session_pb2.LaunchStop(token=TOKEN, reason="by hand"))
        report = await session.next("launch_report")
        assert (report.state, report.reason) == (types_pb2.LAUNCH_STATE_CANCELLED, "by hand")
        assert await following == b"up %d\n" % process.pid
        assert not process.is_running()
        await heartbeat_names(session, TOKEN)
        ack = session_pb2.LaunchReportAck(
            job_id=TOKEN.job_id, scheduled_at_unix_ms=TOKEN.scheduled_at_unix_ms, attempt=1, state=report.state
        )
        await session.say(launch_report_ack=ack)
        await heartbeat_names(session)


async def collect(address: str) -> bytes:
    """Follow the run's output to its end and return all of it."""
    return b"".join([data async for data in output_of(address, follow=True)])


async def test_the_end_of_the_lease_ends_the_run(tmp_path: Path, master: FakeMaster) -> None:
    """Without lease grants, the run ends when the lease expires, and the next session reports no result."""
    master.lease_s = 1.0
    async with running(tmp_path, master, stop_grace_s=0.3) as (agent, _):
        session = await master.session()
        await session.next("heartbeat")
        await session.say(launch_dispatch=order_of(RUNS_ON))
        await session.next("launch_report")
        process = await process_of(agent.grpc_address)
        await master.stop()
        assert await asyncio.to_thread(process.wait, WAIT_S) is None or not process.is_running()
        await collect(agent.grpc_address)  # The agent lists the run until it has also looked for descendants.
        await master.start(master.address)
        again = await master.session()
        assert list(again.hello.launches) == []
        await heartbeat_names(again)
        # The run never restarts. It did start, so not even a stop may report it as cancelled.
        await again.say(launch_dispatch=order_of(RUNS_ON))
        assert (await again.next("launch_report")).state == types_pb2.LAUNCH_STATE_LOST
        await again.say(launch_stop=session_pb2.LaunchStop(token=TOKEN, reason="given up"))
        assert (await again.next("launch_report")).state == types_pb2.LAUNCH_STATE_LOST


@pytest.mark.full
async def test_a_killed_agent_leaves_its_run_until_the_lease_ends(tmp_path: Path, master: FakeMaster) -> None:
    """After kill -9 of the agent without a restart, its run continues until the lease expires and then ends."""
    master.lease_s = 3.0
    command = ["-m", "worker_agent.main", "--config", write_config(tmp_path, master), "--id", "w1"]
    agent = await asyncio.create_subprocess_exec(sys.executable, *command, stderr=asyncio.subprocess.DEVNULL)
    try:
        session = await master.session()
        await session.next("heartbeat")
        await session.say(launch_dispatch=order_of(RUNS_ON))
        await session.next("launch_report")
        process = await process_of(session.hello.node.grpc_address)
        helpers = psutil.Process(agent.pid).children()
        await session.next("heartbeat")
        agent.kill()
        killed_at_s = monotonic_s()
        await agent.wait()
        assert is_alive(process)
        async with asyncio.timeout(WAIT_S):
            await wait_for_exit(process)
            # A lease is counted from its heartbeat. Heartbeats are 0.1 s apart, or more on a slow machine.
            assert monotonic_s() - killed_at_s > 0.5 * master.lease_s
            for helper in helpers:
                await wait_for_exit(helper)
        assert len(helpers) == 2, "the run and the watchdog"
    finally:
        if agent.returncode is None:
            agent.kill()
            await agent.wait()
