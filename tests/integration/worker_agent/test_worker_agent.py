"""The real worker agent, in-process and as a subprocess, against a fake master."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from grpc import aio
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.common.config.loader import render
from coordinator.common.config.settings import (
    ClusterConfig,
    MasterSettings,
    SecuritySettings,
    SessionSettings,
    WorkerSettings,
)
from coordinator.common.model.cron import local_hostname
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.build import build_version
from coordinator.common.runtime.data_format import record_format
from coordinator.local import local_cluster
from coordinator.local.daemons import Daemon
from tests.support.fakes.leader import FakeMaster, FakeSession
from tests.support.forking import ForkedDaemon
from tests.support.waiting import WAIT_S
from worker_agent.cluster.session.assignments import decode
from worker_agent.cluster.session.interface import End
from worker_agent.daemon.agent import WorkerAgent, create_agent
from worker_agent.daemon.foundation import open_foundation

PRIMARY = session_pb2.REPLICA_ROLE_PRIMARY
JOINING = session_pb2.REPLICA_ROLE_JOINING
ACCEPTED = session_pb2.REPLICA_PROGRESS_ACCEPTED
HANDED_OFF = session_pb2.REPLICA_PROGRESS_HANDED_OFF
SERVING = session_pb2.REPLICA_PROGRESS_SERVING


def entry(
    shard_id: int, epoch: int, role: session_pb2.ReplicaRole.ValueType, handoff_to: str = ""
) -> session_pb2.ShardAssignment:
    """Build one shard entry of an assignment."""
    shard = types_pb2.Shard(id=shard_id, lo=0, hi=0, epoch=epoch, primary="w2", in_sync=["w2"], joining=["w1"])
    if role == PRIMARY:
        shard = types_pb2.Shard(id=shard_id, lo=0, hi=0, epoch=epoch, primary="w1", in_sync=["w1"])
    return session_pb2.ShardAssignment(shard=shard, role=role, handoff_to=handoff_to, initialized=bool(handoff_to))


def make_config(directory: Path, *masters: FakeMaster) -> ClusterConfig:
    """Configure a cluster of fake masters, without Consul."""
    return ClusterConfig(
        name="test",
        data_directory=str(directory / "data"),
        masters=tuple(
            MasterSettings(master.master_id, master.address, f"127.0.0.1:{number}", f"127.0.0.1:{100 + number}")
            for number, master in enumerate(masters, start=1)
        ),
        session=SessionSettings(heartbeat_s=0.1),
        # The fake masters use plaintext. These tests do not cover TLS.
        security=SecuritySettings(mode="plaintext"),
    )


@pytest.fixture
async def master() -> AsyncIterator[FakeMaster]:
    played = FakeMaster("m1")
    await played.start()
    yield played
    await played.stop()


@pytest.fixture
async def other_master() -> AsyncIterator[FakeMaster]:
    played = FakeMaster("m2")
    await played.start()
    yield played
    await played.stop()


@contextlib.asynccontextmanager
async def running(
    directory: Path, *masters: FakeMaster, worker_id: str = "w1", **settings: Any
) -> AsyncIterator[tuple[WorkerAgent, asyncio.Task[End]]]:
    """Start an agent and wait until it is ready. Stop it on exit if it is still running."""
    worker = WorkerSettings(id=worker_id, zone="z1", **settings)
    async with open_foundation(make_config(directory, *masters), worker) as foundation:
        agent = await create_agent(foundation)
        task = asyncio.create_task(agent.run())
        ready = asyncio.create_task(agent.ready.wait())
        await asyncio.wait({task, ready}, timeout=WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        if task.done():
            await task
        try:
            yield agent, task
        finally:
            agent.request_stop("the test is over")
            await asyncio.wait_for(asyncio.gather(task, return_exceptions=True), WAIT_S)


async def health_of(agent: WorkerAgent) -> tuple[int, dict[str, Any]]:
    """Return the status code and document of the agent's `/health`."""
    async with aiohttp.ClientSession() as client, client.get(f"http://{agent.http_address}/health") as answer:
        return answer.status, await answer.json()


async def metrics_of(agent: WorkerAgent) -> str:
    """Return the text of the agent's `/metrics`."""
    async with aiohttp.ClientSession() as client, client.get(f"http://{agent.http_address}/metrics") as answer:
        return await answer.text()


async def health_becomes(
    agent: WorkerAgent, is_right: Callable[[int, dict[str, Any]], bool]
) -> tuple[int, dict[str, Any]]:
    """Poll `/health` until `is_right` accepts the response. On timeout, fail with the last response."""
    deadline = time.monotonic() + WAIT_S
    while True:
        status, document = await health_of(agent)
        if is_right(status, document):
            return status, document
        assert time.monotonic() < deadline, document
        await asyncio.sleep(0.02)


async def reports_of(session: FakeSession, count: int) -> list[tuple[int, int, int]]:
    """Return the next replica reports as (shard, epoch, progress)."""
    reports: list[tuple[int, int, int]] = []
    while len(reports) < count:
        message = await session.next("replica_reports")
        reports.extend((report.shard_id, report.epoch, report.progress) for report in message.reports)
    return reports


# The session


async def test_worker_sends_hello_and_obtains_a_lease(tmp_path: Path, master: FakeMaster) -> None:
    """The Hello has the bound addresses, heartbeats carry metrics, and lease grants make the worker healthy."""
    async with running(tmp_path, master, weight=2.0, labels=(("disk", "fast"),)) as (agent, _):
        session = await master.session()
        hello = session.hello
        assert (hello.node.id, hello.node.zone, hello.node.weight) == ("w1", "z1", 2.0)
        assert dict(hello.node.labels) == {"disk": "fast"}
        assert dict(hello.machine_labels) == {"hostname": local_hostname()}
        assert (hello.node.grpc_address, hello.node.http_address) == (agent.grpc_address, agent.http_address)
        assert not agent.grpc_address.endswith(":0")
        assert (hello.cluster_name, hello.node.version, hello.applied_generation) == ("test", build_version(), 0)
        sequences = [(await session.next("heartbeat")).sequence for _ in range(3)]
        assert sequences == [1, 2, 3]
        metrics = (await session.next("heartbeat")).metrics
        assert metrics.resident_memory_bytes > 1 << 20
        assert 0 < metrics.memory_percent <= 100
        status, document = await health_becomes(agent, lambda _, document: document["status"] == "healthy")
        assert status == 200
        assert document["instance_id"] == "w1"
        assert document["services"] == {"masters": "connected", "lease": "held", "storage": "ready"}
        assert set(document["metrics"]) == {
            "cpu_percent",
            "memory_percent",
            "disk_percent",
            "active_connections",
            "queue_depth",
        }


async def test_assignments_are_written_applied_and_reported(tmp_path: Path, master: FakeMaster) -> None:
    """An assignment is persisted, each role is reported with its epoch, and health and metrics reflect it."""
    async with running(tmp_path, master) as (agent, _):
        session = await master.session()
        jobs = [session_pb2.JobAssignment(job_id="loop_01"), session_pb2.JobAssignment(job_id="loop_02", rank=1)]
        await session.say(
            assignment=session_pb2.Assignment(
                generation=7, shards=[entry(1, 3, PRIMARY), entry(2, 5, JOINING)], jobs=jobs
            )
        )
        assert sorted(await reports_of(session, 2)) == [(1, 3, ACCEPTED), (2, 5, ACCEPTED)]
        path = tmp_path / "data" / "w1" / "assignment.bin"
        stored = decode(path.read_bytes(), str(path))
        assert (stored.cluster_id, stored.assignment.generation) == ("c-1", 7)
        while (await session.next("heartbeat")).applied_generation != 7:
            pass
        _, document = await health_of(agent)
        assert document["loops"] == {"running": 1, "healthy": 1}
        text = await metrics_of(agent)
        assert 'coordinator_worker_replicas{role="primary"} 1.0' in text
        assert 'coordinator_worker_jobs{rank="standby"} 1.0' in text
        assert "coordinator_worker_assignment_generation 7.0" in text
        await session.say(
            assignment=session_pb2.Assignment(generation=8, shards=[entry(1, 3, PRIMARY, handoff_to="w2")])
        )
        # The primary serves until it has prepared the handoff.
        assert await reports_of(session, 2) == [(1, 3, SERVING), (1, 3, HANDED_OFF)]


async def test_an_old_assignment_is_ignored(tmp_path: Path, master: FakeMaster) -> None:
    """An assignment applies only if its generation is higher than the last one."""
    async with running(tmp_path, master):
        session = await master.session()
        await session.say(assignment=session_pb2.Assignment(generation=7, shards=[entry(1, 3, PRIMARY)]))
        assert await reports_of(session, 1) == [(1, 3, ACCEPTED)]
        await session.say(assignment=session_pb2.Assignment(generation=6, shards=[entry(1, 9, PRIMARY)]))
        await session.say(assignment=session_pb2.Assignment(generation=9, shards=[entry(1, 4, PRIMARY)]))
        assert await reports_of(session, 1) == [(1, 4, ACCEPTED)]


async def test_the_leader_is_found_through_a_redirect(
    tmp_path: Path, master: FakeMaster, other_master: FakeMaster
) -> None:
    """The worker follows a Redirect to the leader, even if the leader is not in its configuration."""
    master.redirect_to = other_master.address
    async with running(tmp_path, master):
        assert (await other_master.session()).hello.node.id == "w1"


async def test_worker_reaches_a_new_leader_before_it_is_suspected(
    tmp_path: Path, master: FakeMaster, other_master: FakeMaster
) -> None:
    """The worker reaches a new leader after a leader's death, keeps its lease, and resends its reports."""
    other_master.redirect_to = ""
    async with running(tmp_path, master, other_master) as (agent, _):
        session = await master.session()
        await session.say(assignment=session_pb2.Assignment(generation=7, shards=[entry(1, 3, PRIMARY)]))
        await reports_of(session, 1)
        await health_becomes(agent, lambda _, document: document["status"] == "healthy")
        await master.stop()
        other_master.redirect_to = None
        session = await other_master.session()
        assert session.hello.applied_generation == 7
        assert (await health_of(agent))[1]["services"]["lease"] == "held"
        assert await reports_of(session, 1) == [(1, 3, ACCEPTED)]


@pytest.mark.full
async def test_a_silent_leader_is_left_for_another(
    tmp_path: Path, master: FakeMaster, other_master: FakeMaster
) -> None:
    """The worker leaves a leader that stops granting leases, even though the stream is still open."""
    async with running(tmp_path, master, other_master):
        session = await master.session()
        await session.next("heartbeat")
        session.grants = False
        assert (await other_master.session()).hello.node.id == "w1"
        await asyncio.wait_for(session.ended.wait(), WAIT_S)


@pytest.mark.full
async def test_frozen_master_delays_the_worker_only_briefly(tmp_path: Path, master: FakeMaster) -> None:
    """A master that accepts connections but never responds does not keep the worker from the leader."""
    with socket.socket() as frozen_socket:
        frozen_socket.bind(("127.0.0.1", 0))
        frozen_socket.listen()
        frozen = FakeMaster("m0")
        frozen.address = f"127.0.0.1:{frozen_socket.getsockname()[1]}"
        async with running(tmp_path, frozen, master):
            await master.session()


async def test_a_worker_without_masters_waits_degraded(tmp_path: Path, master: FakeMaster) -> None:
    """While no master responds, the worker stays up and reports degraded. It connects once a leader appears."""
    address = master.address
    await master.stop()
    async with running(tmp_path, master) as (agent, _):
        status, document = await health_of(agent)
        assert (status, document["status"]) == (200, "degraded")
        assert document["services"]["masters"] == "connecting"
        await master.start(address)
        assert (await master.session()).hello.node.id == "w1"


# Launches


async def test_launch_result_is_reported_until_acked(
    tmp_path: Path, master: FakeMaster, other_master: FakeMaster
) -> None:
    """A dispatch runs a real process. Its result is reported, also to the next leader, until it is acknowledged."""
    other_master.redirect_to = ""
    async with running(tmp_path, master, other_master) as (agent, _):
        session = await master.session()
        launch = types_pb2.Launch(
            job_id="loop_01", scheduled_at_unix_ms=1_767_600_000_000, attempt=1, cause="cron/loop_01/9"
        )
        spec = types_pb2.CronJobSpec(id="loop_01", command=["/bin/sh", "-c", "echo real output; sleep 1"], timeout_s=30)
        await session.say(launch_dispatch=session_pb2.LaunchDispatch(launch=launch, spec=spec))
        report = await session.next("launch_report")
        assert report.state == types_pb2.LAUNCH_STATE_RUNNING
        while report.state == types_pb2.LAUNCH_STATE_RUNNING:
            report = await session.next("launch_report")
        assert (report.state, report.exit_status) == (types_pb2.LAUNCH_STATE_SUCCEEDED, 0)
        assert b"real output" in report.output
        await master.stop()
        other_master.redirect_to = None
        session = await other_master.session()
        assert [launch.state for launch in session.hello.launches] == [types_pb2.LAUNCH_STATE_SUCCEEDED]
        await session.say(
            launch_report_ack=session_pb2.LaunchReportAck(
                job_id="loop_01", scheduled_at_unix_ms=1_767_600_000_000, attempt=1, state=report.state
            )
        )
        text = ""
        deadline = time.monotonic() + WAIT_S
        while "coordinator_worker_launch_reports_pending 0.0" not in text:
            assert time.monotonic() < deadline, text
            text = await metrics_of(agent)
        assert 'coordinator_worker_launches_total{state="succeeded"} 1.0' in text


# Shutdown


async def test_a_clean_stop_says_goodbye_and_closes_everything(tmp_path: Path, master: FakeMaster) -> None:
    """The agent sends a Goodbye with the reason. After the leader's Farewell, it exits and releases its ports."""
    async with running(tmp_path, master) as (agent, task):
        session = await master.session()
        await session.next("heartbeat")
        agent.request_stop("maintenance")
        assert (await session.next("goodbye")).reason == "maintenance"
        assert await asyncio.wait_for(task, WAIT_S) == End(0, "left: bye")
        for address in (agent.grpc_address, agent.http_address):
            with pytest.raises(OSError, match=r"."):
                await asyncio.open_connection("127.0.0.1", int(address.rpartition(":")[2]))


@pytest.mark.full
async def test_unresponsive_leader_does_not_block_shutdown(tmp_path: Path, master: FakeMaster) -> None:
    """Without a Farewell, the agent still exits within a few seconds."""
    async with running(tmp_path, master) as (agent, task):
        session = await master.session()
        session.answers_goodbye = False
        await session.next("heartbeat")
        agent.request_stop("maintenance")
        end = await asyncio.wait_for(task, WAIT_S)
    assert end.exit_status == 0


async def test_a_final_farewell_ends_the_agent(tmp_path: Path, master: FakeMaster) -> None:
    """After a final Farewell, the agent exits with status 0 and the reason."""
    async with running(tmp_path, master) as (_, task):
        session = await master.session()
        await session.say(farewell=session_pb2.Farewell(reason="w1 has left", final=True))
        end = await asyncio.wait_for(task, WAIT_S)
    assert end == End(0, "the masters closed the session permanently: w1 has left")


@pytest.mark.full
async def test_a_disk_that_cannot_be_written_is_unhealthy_and_recovers(tmp_path: Path, master: FakeMaster) -> None:
    """An assignment that cannot be persisted is neither applied nor reported until the disk recovers."""
    in_the_way = tmp_path / "data" / "w1" / "assignment.bin.new"
    in_the_way.mkdir(parents=True)
    async with running(tmp_path, master) as (agent, _):
        session = await master.session()
        await session.say(assignment=session_pb2.Assignment(generation=7, shards=[entry(1, 3, PRIMARY)]))
        _, document = await health_becomes(agent, lambda status, _: status == 503)
        assert document["status"] == "unhealthy"
        assert "assignment.bin cannot be written" in document["services"]["storage"]
        assert 'coordinator_worker_replicas{role="primary"} 0.0' in await metrics_of(agent)
        in_the_way.rmdir()
        assert await reports_of(session, 1) == [(1, 3, ACCEPTED)]
        await health_becomes(agent, lambda status, _: status == 200)


# The worker's own server


async def test_the_grpc_address_answers_health_and_reflection(tmp_path: Path, master: FakeMaster) -> None:
    """The registered gRPC address serves grpc.health.v1 and reflection."""
    async with running(tmp_path, master) as (agent, _), aio.insecure_channel(agent.grpc_address) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        answer = await check(health_pb2.HealthCheckRequest())
        assert answer.status == health_pb2.HealthCheckResponse.SERVING
        reflect = channel.stream_stream(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )
        call: Any = reflect()
        await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        services = [service.name for service in (await call.read()).list_services_response.service]
        assert "grpc.health.v1.Health" in services
        _, document = await health_of(agent)
        assert document["metrics"]["active_connections"] == 1
        await call.done_writing()


@pytest.mark.parametrize("key", ["grpc_address", "http_address"])
async def test_port_in_use_gives_a_one_line_error(tmp_path: Path, master: FakeMaster, key: str) -> None:
    """An address in use fails with an error that names the setting, and the agent releases all its resources."""
    with pytest.raises(CoordinatorError, match=rf"configure another {key}"):
        async with running(tmp_path, master, **{key: master.address}):
            pass
    async with running(tmp_path, master):
        await master.session()


# As a process


class StrictDaemon(Daemon):
    """A worker that starts as usual, without a fork, and treats warnings as errors."""

    @property
    def command(self) -> list[str]:
        return [sys.executable, "-W", "error", "-m", "worker_agent.main", *super().command[1:]]


Start = Callable[..., Daemon]


@pytest.fixture
def start_process(tmp_path: Path, master: FakeMaster) -> Iterator[Start]:
    """Return a function that starts w1 with the fake master, each time with a new log."""
    config, daemons = Path(write_config(tmp_path, master)), list[Daemon]()

    def start(kind: type[Daemon] = ForkedDaemon) -> Daemon:
        daemons.append(daemon := kind("worker-agent", "w1", config, tmp_path / f"{len(daemons)}.log"))
        daemon.start()
        return daemon

    yield start
    for daemon in daemons:
        daemon.kill()
        sys.stderr.write(daemon.log.read_text(encoding="utf-8"))  # pytest shows this if the test failed.


async def ended(daemon: Daemon) -> tuple[int | None, str]:
    """Wait for a process to exit, and return its status and output."""
    assert await asyncio.to_thread(daemon.wait, WAIT_S)
    return daemon.exit_status, daemon.log.read_text(encoding="utf-8")


def write_config(directory: Path, *masters: FakeMaster) -> str:
    """Write a cluster.toml for the fake masters and return its path."""
    path = directory / "cluster.toml"
    path.write_text(render(make_config(directory, *masters)), encoding="utf-8")
    return str(path)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM that a process can catch")
async def test_sigterm_ends_the_process_cleanly(master: FakeMaster, start_process: Start) -> None:
    """The daemon logs that it is ready, sends a Goodbye on SIGTERM, and exits with status 0 and no warning."""
    agent = start_process(StrictDaemon)
    session = await master.session()
    await session.next("heartbeat")
    agent.request_stop()
    assert (await session.next("goodbye")).reason == "received SIGTERM"
    status, errors = await ended(agent)
    assert status == 0, errors
    assert f"worker w1 ready: grpc={session.hello.node.grpc_address} http={session.hello.node.http_address}" in errors
    assert "worker w1 ended: left: bye" in errors
    assert "Warning" not in errors
    assert "Traceback" not in errors


@pytest.mark.full
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGTERM that a process can catch")
async def test_a_second_signal_ends_the_process_at_once(master: FakeMaster, start_process: Start) -> None:
    """A second signal exits without waiting for a Farewell."""
    agent = start_process()
    session = await master.session()
    await session.next("heartbeat")
    session.answers_goodbye = False
    assert agent.process_id
    os.kill(agent.process_id, signal.SIGINT)
    await session.next("goodbye")
    os.kill(agent.process_id, signal.SIGINT)
    status, errors = await ended(agent)
    assert status == 1
    assert "exiting immediately" in errors


async def test_a_killed_worker_comes_back_as_a_new_incarnation(master: FakeMaster, start_process: Start) -> None:
    """After kill -9, the worker restarts on its directory with no roles and accepts the same assignment again."""
    assignment = session_pb2.Assignment(generation=7, shards=[entry(1, 3, PRIMARY)])
    agent = start_process()
    first = await master.session()
    await first.say(assignment=assignment)
    assert await reports_of(first, 1) == [(1, 3, ACCEPTED)]
    agent.kill()
    start_process()
    second = await master.session()
    assert second.hello.node.incarnation != first.hello.node.incarnation
    assert second.hello.applied_generation == 0
    await second.say(assignment=session_pb2.Assignment(generation=6, shards=[entry(1, 2, PRIMARY)]))
    await second.say(assignment=assignment)
    assert await reports_of(second, 1) == [(1, 3, ACCEPTED)]


async def test_second_process_on_the_same_directory_exits(master: FakeMaster, start_process: Start) -> None:
    """The second process exits with status 1 and one line that names the first."""
    first = start_process()
    await master.session()
    status, errors = await ended(start_process())
    assert status == 1
    assert f"is in use by another daemon (process {first.process_id})" in errors
    assert len(errors.splitlines()) == 1


async def test_wrong_cluster_gives_a_one_line_error(master: FakeMaster, start_process: Start) -> None:
    """When the masters of another cluster refuse the worker, it exits with status 1 and their reason."""
    master.refusal = "the worker belongs to cluster 'test', this is cluster 'prod'"
    status, errors = await ended(start_process())
    assert status == 1
    assert errors.splitlines()[-1] == f"worker-agent: master {master.address} refuses this worker: {master.refusal}"


@pytest.mark.full
async def test_data_of_another_cluster_is_refused(master: FakeMaster, start_process: Start) -> None:
    """A data directory from one cluster cannot be used in another."""
    agent = start_process()
    session = await master.session()
    await session.say(assignment=session_pb2.Assignment(generation=7))
    while (await session.next("heartbeat")).applied_generation != 7:
        pass
    agent.kill()
    master.cluster_id = "c-2"
    status, errors = await ended(start_process())
    assert status == 1
    assert "belongs to cluster c-1" in errors.splitlines()[-1]


async def test_a_corrupted_file_stops_the_agent(tmp_path: Path, start_process: Start) -> None:
    """The agent exits with status 1 and one line that names the corrupt file and the remedy."""
    path = tmp_path / "data" / "w1" / "assignment.bin"
    path.parent.mkdir(parents=True)
    record_format(path.parent)
    path.write_bytes(b"half a fi")
    status, errors = await ended(start_process())
    assert status == 1
    assert errors.startswith(f"worker-agent: {path} is corrupt; move the file away")
    assert len(errors.splitlines()) == 1


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        pytest.param(("--version",), 0, "", marks=pytest.mark.full),
        pytest.param((), 2, "Missing option", marks=pytest.mark.full),
        (("--config", "missing.toml", "--id", "w1"), 1, "missing.toml: there is no such file"),
        pytest.param(
            ("--config", "cluster.toml", "--id", "w 1"), 1, "'w 1' is not a valid worker id", marks=pytest.mark.full
        ),
        pytest.param(("--config", "broken.toml", "--id", "w1"), 1, "broken.toml", marks=pytest.mark.full),
    ],
)
def test_usage_and_configuration_errors_set_the_exit_status(
    tmp_path: Path, arguments: tuple[str, ...], status: int, text: str
) -> None:
    """A usage error exits with status 2 and a bad configuration with status 1, each with a clear message."""
    (tmp_path / "cluster.toml").write_text(render(local_cluster.make_config(1, 0)), encoding="utf-8")
    (tmp_path / "broken.toml").write_text("name = \n", encoding="utf-8")
    command = [sys.executable, "-W", "error", "-m", "worker_agent.main", *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == status, done.stderr
    assert text in done.stderr
    assert "Traceback" not in done.stderr
