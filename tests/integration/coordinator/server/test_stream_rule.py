"""The rule for every streaming method: it delivers, or it ends with an error. It is never just silent.

One master and one worker are cut off by freezing all other daemons, while a client has streams open to both.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import pkgutil
import subprocess
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from itertools import count

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from coordinator.api import records, v1
from coordinator.api.v1 import task_pb2
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import open_channel
from tests.support.app_cluster import app_cluster
from tests.support.faults.freezing import freeze, frozen
from tests.support.samples import block
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.tasks.rpc.following import CONFIRM_S, LEASE_CHECK_S

STREAMING = {
    f"{service.name}/{method.name}": method
    for module in pkgutil.iter_modules(v1.__path__)
    if module.name.endswith("_pb2")
    for service in importlib.import_module(f"{v1.__name__}.{module.name}").DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.server_streaming or method.client_streaming
}
INTERNAL = {
    "SessionService/Open": "tests/integration/worker_agent/test_worker_agent.py"
    "::test_a_silent_leader_is_left_for_another",
    "ReplicationService/Open": "tests/integration/worker_agent/cluster/shards/test_idle.py"
    "::test_silent_secondary_is_reported",
    "DispatchService/Attach": "tests/unit/worker_agent/tasks/executor/test_stream.py"
    "::test_an_instance_with_attempts_leaves_a_silent_worker",
}
"""The streams between daemons, and the tests in which their peer is silent."""
CASES = {}
JOB = "import time\nwhile True: print(time.time(), flush=True); time.sleep(0.2)"


def case(name):
    """Register a generator that opens the stream, yields, and checks it once its daemon is cut off."""
    return lambda function: CASES.setdefault(name, function)


@dataclass
class Scene:
    """What the cases need of the cluster."""

    cluster: object
    master: object
    worker: object
    user: str
    task_id: str
    launch: records.Launch
    other_worker: records.Node

    def open(self, name, **fields):
        method = STREAMING[name]
        channel = self.master if name.startswith("ClusterService") else self.worker
        request = GetMessageClass(method.input_type)(**fields)
        make = channel.stream_stream if method.client_streaming else channel.unary_stream
        stub = make(
            f"/coordinator.v1.{name}", type(request).SerializeToString, GetMessageClass(method.output_type).FromString
        )
        return stub(left_open(request) if method.client_streaming else request)


async def left_open(request):
    yield request
    await asyncio.Event().wait()


async def status_at_end(call):
    try:
        async for _ in call:
            pass
    except grpc.aio.AioRpcError as error:
        return error.code().name
    return "OK"


@case("ClusterService/WatchShards")
async def watch_shards(scene, name):
    call = scene.open(name)
    assert (await anext(aiter(call))).shards
    yield
    assert await status_at_end(call) == "UNAVAILABLE"


@case("ClusterService/StreamEvents")
async def stream_events(scene, name):
    call = scene.open(name, follow=True)
    assert (await anext(aiter(call))).cluster_id
    yield
    assert await status_at_end(call) == "UNAVAILABLE"


@case("TaskService/WaitTasks")
async def wait_tasks(scene, name):
    call = scene.open(name, ids=[scene.task_id])
    yield
    assert await status_at_end(call) == "UNAVAILABLE"


@case("TaskService/StreamTask")
async def stream_task(scene, name):
    call = scene.open(name, id=scene.task_id)
    yield
    assert await status_at_end(call) == "UNAVAILABLE"


@case("TaskService/FollowTasks")
async def follow_tasks(scene, name):
    call = scene.open(name, subscriptions=[{"number": 1, "id": scene.task_id}])
    yield
    (update,) = (await call.read()).updates
    assert update.error.status == "UNAVAILABLE"


@case("LaunchService/ReadOutput")
async def read_output(scene, name):
    call = scene.open(name, job_id="job", scheduled_at_unix_ms=scene.launch.scheduled_at_unix_ms, follow=True)
    assert (await call.read()).attempt == 1
    yield
    cut_at_s = time.time()
    while float((await call.read()).data.split()[-1]) < cut_at_s:
        pass


@case("StateService/Pipeline")
async def pipeline(scene, name):
    yield
    write = {"user": scene.user, "mutations": [{"key": "k", "put": b"v"}], "request_id": "r1"}
    call = scene.open(name, operations=[{"number": 1, "operation": {"write": write}}])
    outcomes = []
    while not outcomes:
        outcomes = (await call.read()).outcomes
    (numbered,) = outcomes
    assert numbered.outcome.HasField("error")


@case("LinkService/Relay")
async def relay(scene, name):
    # A relay is a TCP connection, and as silent as its target. The connection inside it has the keepalive.
    call = scene.open(name, grpc_address=scene.other_worker.grpc_address)
    yield
    await asyncio.to_thread(scene.cluster.kill, scene.other_worker.id)
    assert await status_at_end(call) in ("OK", "UNAVAILABLE")


def finite(name, statuses, **fields):
    """Register a stream that starts after the cut, and must complete or fail."""

    @case(name)
    async def check(scene, name):
        yield
        request = {"user": scene.user} if name == "UserService/ExportUser" else fields
        assert await status_at_end(scene.open(name, **request)) in statuses


finite("ClusterService/Backup", {"UNAVAILABLE", "DEADLINE_EXCEEDED"})
finite("StateService/ExportUsers", {"UNAVAILABLE", "DEADLINE_EXCEEDED"})
finite("UserService/ExportUser", {"UNAVAILABLE", "DEADLINE_EXCEEDED"})
finite("AppService/GetArchive", {"UNAVAILABLE", "DEADLINE_EXCEEDED"}, archive_hash="0" * 64, reads_shard=True)
finite("AppService/ReloadApp", {"OK", "UNAVAILABLE"}, grace_s=0.1)


def test_every_streaming_method_has_a_case():
    """A new streaming method fails here until the rule is tested for it."""
    assert sorted(STREAMING) == sorted([*CASES, *INTERNAL])
    for test in INTERNAL.values():
        path, function = test.split("::")
        assert f"def {function}(" in (ROOT / path).read_text()


@pytest.fixture
def cluster(tmp_path):
    with app_cluster(tmp_path, "tests.support.apps.task_api:app", masters=3, workers=2) as running:
        yield running


def start_work(cluster):
    """Start a cron job, and a task whose shard is on the same worker."""
    client = cluster.client()
    command = [sys.executable, "-c", JOB]
    client.cron.apply([records.CronJobSpec(id="job", schedule="0 0 1 1 *", command=command)])
    wait_until(lambda: client.cron.trigger("job"), "the job has an owner")
    launch = wait_until(
        lambda: next((each for each in client.cron.history().launches if each.state == "running"), None), "a launch"
    )
    users = (f"user{number}" for number in count())
    user = next(each for each in users if client.shards.locate([each]).locations[0].primary == launch.worker)
    task = client.tasks.submit("hold", {"path": str(cluster.data_directory / "never")}, user=user)
    nodes = {view.node.id: view.node for view in client.nodes.list().nodes}
    return launch, user, task.id, nodes


@pytest.mark.full
async def test_no_stream_of_a_cut_off_daemon_is_silent(cluster):
    """Each stream of a master without a quorum, or of a worker without its peers, delivers or fails."""
    launch, user, task_id, nodes = await asyncio.to_thread(start_work, cluster)
    leader = await asyncio.to_thread(cluster.wait_leader)
    credentials = await asyncio.to_thread(cluster.credentials)
    master = next(each for each in cluster.config.masters if each.id != leader)
    worker = nodes.pop(launch.worker)
    (other_worker,) = nodes.values()
    async with AsyncExitStack() as stack:
        channels = [
            await stack.enter_async_context(open_channel(address, channel_options(), credentials, role))
            for address, role in ((master.grpc_address, Role.MASTER), (worker.grpc_address, Role.WORKER))
        ]
        scene = Scene(cluster, *channels, user, task_id, launch, other_worker)
        running = {name: function(scene, name) for name, function in CASES.items()}
        for steps in running.values():
            await anext(steps)

        freezer = ExitStack()
        stack.push_async_callback(asyncio.to_thread, freezer.close)
        await asyncio.to_thread(freeze, cluster.process(other_worker.id).process_id)
        for daemon_id in set(cluster.master_ids) - {master.id}:
            await asyncio.to_thread(freezer.enter_context, frozen(cluster.process(daemon_id).process_id))

        async def verdict(steps):
            try:
                await asyncio.wait_for(anext(steps, None), WAIT_S)
            except Exception as error:
                return repr(error)
            return ""

        relay_steps = running.pop("LinkService/Relay")
        verdicts = dict(zip(running, await asyncio.gather(*map(verdict, running.values())), strict=True))
        # This one comes last, because it kills the frozen worker.
        verdicts["LinkService/Relay"] = await verdict(relay_steps)
    assert not [f"{name}: {text}" for name, text in verdicts.items() if text]


@pytest.mark.full
async def test_a_subscription_outlasts_an_outage_of_only_the_masters(cluster, tmp_path):
    """The shard's replicas confirm its primary, so the stream stays open and delivers the result."""
    client = cluster.client()
    flag = tmp_path / "flag"
    task = await asyncio.to_thread(client.tasks.submit, "hold", {"path": str(flag)}, user="ann")
    (location,) = (await asyncio.to_thread(client.shards.locate, ["ann"])).locations
    nodes = (await asyncio.to_thread(client.nodes.list)).nodes
    (address,) = (view.node.grpc_address for view in nodes if view.node.id == location.primary)
    credentials = await asyncio.to_thread(cluster.credentials)
    async with open_channel(address, channel_options(), credentials, Role.WORKER) as channel:
        scene = Scene(cluster, None, channel, "ann", task.id, None, None)
        call = scene.open("TaskService/FollowTasks", subscriptions=[{"number": 1, "id": task.id}])
        first = asyncio.ensure_future(call.read())
        for master_id in cluster.master_ids:
            await asyncio.to_thread(cluster.kill, master_id)
        lease_s = cluster.config.session.session_lease_s
        await asyncio.wait([first], timeout=lease_s + 2 * (LEASE_CHECK_S + CONFIRM_S))
        await asyncio.to_thread(flag.touch)
        (update,) = (await asyncio.wait_for(first, WAIT_S)).updates
    assert not update.HasField("error")
    assert update.task.state == task_pb2.TASK_STATE_SUCCEEDED


@pytest.mark.full
def test_followers_leave_a_frozen_master(cluster):
    """`shards list --watch` and `events(follow=True)` hear of a split, although their master is frozen before it."""
    first, *others = cluster.master_ids
    events = cluster.client(timeout_s=WAIT_S).events(follow=True, latest=1)
    seen = next(events)
    _, *sample = block("concepts/shards.md", "Follow the map").split()
    options = ["--config", str(cluster.config_path), *sample, "--node", "w1"]
    command = [sys.executable, "-c", "from coordinator.cli.main import main; main()", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watcher:
        try:
            maps = map(json.loads, watcher.stdout)
            before = next(maps)
            with frozen(cluster.process(first).process_id):
                cluster.wait_leader(other_than=first)
                lower = cluster.client(others, WAIT_S).shards.split(before["shards"][0]["id"]).lower_shard_id
                after = next(each for each in maps if each["shards"][0]["id"] == lower)
                assert next(events).sequence == seen.sequence + 1
        finally:
            watcher.kill()
            events.close()
    assert after["generation"] > before["generation"]
    assert sorted(after["addresses"]) == cluster.worker_ids
