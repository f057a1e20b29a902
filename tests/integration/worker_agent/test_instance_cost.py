"""What an instance reads, imports and starts does not depend on what else runs on its machine."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import psutil
import pytest

from coordinator.api.v1.state_pb2 import DescribeUserRequest
from coordinator.api.v1.state_pb2_grpc import StateServiceStub
from coordinator.common.config.sections.monitoring import MonitoringSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import Forbidden
from coordinator.common.rpc.channels import channel_options
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.runtime import lock
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import open_channel
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.confinement.plan import plan_confinement
from worker_agent.base.process.restrictions import kernel
from worker_agent.tasks.executor.processes.process import CANCEL_GRACE_S

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")

CHILD_BYTES = 200 << 20
APP = f"""
import asyncio, os, subprocess, sys
from worker_agent import App

app = App()
children = []

@app.task
async def modules() -> list[str]:
    return list(sys.modules)

@app.task
async def process_id() -> int:
    return os.getpid()

@app.task
async def wait_for_the_machine(fifo: str) -> None:
    # Until the FIFO is opened, this process is in the state of one that waits for the disk.
    opening = (os.POSIX_SPAWN_OPEN, 0, fifo, os.O_RDONLY, 0)
    os.waitpid(os.posix_spawn("/bin/true", ["true"], {{}}, file_actions=[opening]), 0)
    await asyncio.Event().wait()

@app.task
async def start_child() -> None:
    program = "data = b'x' * {CHILD_BYTES}; input()"
    children.append(subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE))

@app.task
def stop_child() -> None:
    children.pop().communicate(b"\\n")
"""
RECORD_READS = """
import os, sys
if any(each.endswith("worker-agent") for each in sys.orig_argv):
    record = os.open({path!r}, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    def hook(event, arguments):
        if event in ("open", "os.listdir", "os.scandir") and isinstance(arguments[0], (str, bytes, os.PathLike)):
            os.write(record, os.fsencode(arguments[0]) + b"\\n")
    sys.addaudithook(hook)
"""
READ_BY_EACH_SAMPLE = "/proc/net/snmp"
UNUSED_BY_AN_INSTANCE = {
    "coordinator.apps.users.client",
    "coordinator.core",
    "coordinator.features.cron.client",
    "coordinator.fleet.monitoring.client",
    "filelock",
    "jwt",
    "worker_agent.cluster.blobs.store",
    "worker_agent.cluster.cron",
    "worker_agent.cluster.replication.core",
    "worker_agent.cluster.shards.host",
    "worker_agent.cluster.state.core",
    "worker_agent.cluster.storage.store",
    "worker_agent.tasks.dispatcher",
    "worker_agent.tasks.owner",
    "worker_agent.tasks.quotas.ledger",
    "worker_agent.tasks.sources",
}
UNUSED_BY_A_HANDLER = {
    "coordinator.client",
    "coordinator.common.config.settings",
    "coordinator.common.model.shard",
    "urllib.request",
    "worker_agent.runtime.browser.pool",
    "worker_agent.runtime.workspace.copies",
}
"""The modules that an app without a model, a browser or a workspace does not load."""


@pytest.fixture(scope="module")
def record(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file with each path that the daemon opens or lists."""
    return tmp_path_factory.mktemp("record") / "reads"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, record: Path) -> Iterator[LocalCluster]:
    def sample_often(config: ClusterConfig) -> ClusterConfig:
        return replace(config, monitoring=MonitoringSettings(interval_s=0.5))

    directory = tmp_path_factory.mktemp("cost")
    (directory / "costed.py").write_text(APP)
    (directory / "sitecustomize.py").write_text(RECORD_READS.format(path=str(record)))
    with app_cluster(directory, "costed:app", workers=1, change=sample_often) as running:
        yield running


def reads_during_samples(cluster: LocalCluster, record: Path) -> list[str]:
    """Run tasks until the daemon has taken two more samples, and return what it has read meanwhile."""
    start = len(record.read_text().splitlines())
    client = cluster.client()

    def has_sampled() -> bool:
        client.tasks.submit("process_id").result(WAIT_S)
        return record.read_text().splitlines()[start:].count(READ_BY_EACH_SAMPLE) >= 2

    wait_until(has_sampled, "two samples are taken")
    return record.read_text().splitlines()[start:]


@pytest.mark.full
def test_a_working_instance_reads_only_its_own_processes(cluster: LocalCluster, record: Path) -> None:
    reads = reads_during_samples(cluster, record)
    daemon = psutil.Process(cluster.process("w1").process_id)
    own = {str(each.pid) for each in (daemon, *daemon.children(recursive=True))}
    read = {Path(path).parts[2] for path in reads if path.startswith("/proc/")}
    assert "/proc" not in reads
    assert set(filter(str.isdecimal, read)) == own


@pytest.mark.full
def test_a_program_that_a_handler_starts_counts_and_is_looked_for_only_while_it_runs(
    cluster: LocalCluster, record: Path
) -> None:
    client = cluster.client()

    def memory_bytes() -> float:
        return client.metrics.current("node").get("w1", {}).get("memory_bytes", 0)

    before_bytes = wait_until(memory_bytes, "the memory is reported")
    client.tasks.submit("start_child").result(WAIT_S)
    wait_until(lambda: memory_bytes() > before_bytes + 0.8 * CHILD_BYTES, "the program's memory counts")
    client.tasks.submit("stop_child").result(WAIT_S)
    wait_until(lambda: "/proc" not in reads_during_samples(cluster, record), "the scans end")


@pytest.mark.full
def test_a_handler_process_that_waits_for_the_machine_is_not_replaced_at_a_cancellation(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    client = cluster.client()
    handler = psutil.Process(client.tasks.submit("process_id").result(WAIT_S))
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    task = client.tasks.submit("wait_for_the_machine", {"fifo": str(fifo)})
    wait_until(lambda: handler.children(), "the handler waits")
    task.cancel()
    ended, _ = psutil.wait_procs([handler], timeout=CANCEL_GRACE_S + 1)
    assert not ended
    fifo.write_text("")
    task.wait(WAIT_S)
    assert client.tasks.submit("process_id").result(WAIT_S) == handler.pid


@pytest.mark.skipif(sys.platform == "linux" and not kernel.landlock_abi(), reason="nothing is confined")
def test_further_daemons_add_nothing_to_parse_or_to_pass_to_each_process(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "cluster", masters=1, workers=8)
    config = replace(cluster.config, data_directory=str(cluster.data_directory))
    text = cluster.config_path.read_text(encoding="utf-8")
    program = tmp_path / "worker-agent"
    program.write_text("print(flush=True); input()")

    def count() -> tuple[int, int]:
        with mock.patch.object(tomllib, "loads", wraps=tomllib.loads) as parse:
            plan = plan_confinement(config, config.workers[0], cluster.config_path, cluster.data_directory / "own")
        options = [each for each in plan.options if each.startswith(str(tmp_path))]
        return parse.call_args_list.count(mock.call(text)), len(options)

    counts = []
    with ExitStack() as stack:
        for worker_id in cluster.worker_ids:
            command = [sys.executable, str(program), "--config", str(cluster.config_path), "--id", worker_id]
            daemon = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(daemon.kill)
            assert daemon.stdout is not None
            daemon.stdout.readline()
            (cluster.data_directory / worker_id).mkdir(parents=True)
            (cluster.data_directory / worker_id / lock.FILE_NAME).touch()
            if worker_id in ("w1", "w8"):
                counts.append(count())
    with_one, with_eight = counts
    assert with_eight == with_one
    assert with_one[0] == 1


def test_an_instance_imports_only_what_its_role_and_its_app_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It still does its part in an erasure, and tells a caller who wants a shard worker so."""

    def add_instance(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = (replace(first, app=""), replace(second, stateless=True))
        return replace(config, workers=workers, placement=replace(config.placement, replicas=1))

    (tmp_path / "costed.py").write_text(APP)
    with app_cluster(tmp_path, "costed:app", change=add_instance, deferred=["w2"]) as cluster:
        monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
        start_all(cluster)
        client = cluster.client()
        in_handler = set(client.tasks.submit("modules", user="ann").result(WAIT_S))
        log = cluster.process("w2").log.read_text()
        in_daemon = set(re.findall(r"^import time: .*\| +(\S+)$", log, re.MULTILINE))
        assert "worker_agent.tasks.executor.executor" in in_daemon
        assert not in_daemon & UNUSED_BY_AN_INSTANCE
        assert not in_handler & UNUSED_BY_A_HANDLER
        assert all(map(find_spec, UNUSED_BY_AN_INSTANCE | UNUSED_BY_A_HANDLER)), "a module has been renamed"

        client.users.erase("ann")
        address = next(each.node.grpc_address for each in client.nodes.list().nodes if each.node.id == "w2")
        with pytest.raises(Forbidden, match="call a shard worker"):
            asyncio.run(describe_user(cluster, address))
        cluster.stop(["w2"])
        assert cluster.process("w2").exit_status == 0


async def describe_user(cluster: LocalCluster, address: str) -> None:
    async with open_channel(address, channel_options(), cluster.credentials(), Role.INSTANCE) as channel:
        with translate_rpc_errors(address):
            await StateServiceStub(channel).DescribeUser(DescribeUserRequest(user="ann"))


@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        ("worker_agent.handler.fork", {"grpc", "cryptography", "aiohttp"}),
        (
            "worker_agent.main, worker_agent.daemon.foundation, worker_agent.tasks.executor.executor",
            {"aiohttp", "worker_agent.daemon.agent", "worker_agent.tasks.owner", "worker_agent.cluster.shards"},
        ),
    ],
    ids=["the fork server", "the daemon until it starts that"],
)
def test_a_start_does_not_wait_for_imports_that_it_does_not_need(modules: str, unwanted: set[str]) -> None:
    program = f"import sys, {modules}; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not unwanted.intersection(imported)
