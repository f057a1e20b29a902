"""The autoscaled instances of `clusterctl serve`. The tests share one machine and run in order."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordinator.client import ClusterClient, connect
from coordinator.common.runtime.local_instances import find_processes
from coordinator.local.machine import Machine, new_cluster, save_config
from tests.support.forking import run_clusterctl
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8")]

APP = """
import asyncio, os, pathlib
from worker_agent import App

app = App()

@app.task(pool="own")
async def linger(ctx, started: str) -> None:
    pathlib.Path(started).touch()
    await asyncio.sleep(8)  # Several rounds of the reconciler.

@app.task(pool="gpt")
async def outlast(ctx, started: str, allowed: str) -> None:
    pathlib.Path(started).touch()
    while not pathlib.Path(allowed).exists():
        await asyncio.sleep(0.05)
    await asyncio.sleep(2)  # An idle worker that did not wait would be gone by now.
    await ctx.state.put("outlasted", True)

@app.task(pool="gpt")
async def variables(ctx) -> list:
    return [os.environ.get(name) for name in ("KEY", "REMOVED", "OF_POOL")]

@app.task(pool="gpt")
async def read(ctx, path: str) -> str:
    try:
        return pathlib.Path(path).read_text()
    except OSError:
        return ""
"""
# The file ends in [workers.w1].
SETTINGS = """
pools = ["own"]
hidden_paths = ["{private}"]

[scaling.pools.gpt]
instances_min = 1
instances_max = 1

[provisioners.gpt]
environment = {{ OF_POOL = "hush-pool" }}
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    parent = tmp_path_factory.mktemp("instances")
    (parent / "mine.py").write_text(APP)
    (parent / "private").write_text("hush")
    (parent / ".deployignore").write_text("private")
    served = Served(parent / "one", *loopback_hosts(1))
    files = Machine(served.directory, "1")
    files.create()
    save_config(served.directory, files.at_host(new_cluster(), served.host))
    served.config.write_text(served.config.read_text() + SETTINGS.format(private=parent / "private"))
    files.save_variables({"KEY": "hush-1", "REMOVED": "hush", "OF_POOL": "machine"})
    try:
        served.start("--app", "mine:app")
        served.wait_serving()
        yield served
    finally:
        served.kill()


@pytest.fixture
def client(machine: Served) -> Iterator[ClusterClient]:
    with connect(config=machine.config) as client:
        yield client


def wait_for_instance(client: ClusterClient, other_than: str = "") -> str:
    def only_instance() -> str:
        rows = client.instances.list().instances
        is_settled = [row.phase for row in rows] == ["ready"]
        return rows[0].id if is_settled and rows[0].id != other_than else ""

    return wait_until(only_instance, "one instance is ready")


def call(client: ClusterClient, task: str, **arguments: str) -> Any:
    return client.tasks.submit(task, arguments).result(WAIT_S)


def test_an_instance_is_protected_like_the_machines_worker(machine: Served, client: ClusterClient) -> None:
    """It has the worker's TLS, interface and hidden paths, and a proxy gets both gateways."""
    wait_for_instance(client)
    rendered = run_clusterctl("--config", machine.config, "-o", "json", "lb", "render", "nginx")
    backends = json.loads(rendered.stdout)["backends"]
    assert [(each["address"].split(":")[0], each["uses_tls"]) for each in backends] == [(machine.host, True)] * 2
    for name in ("private", "one/token", "one/cluster.toml", "one/certificates/authority.key"):
        assert not call(client, "read", path=str(machine.directory.parent / name))


def test_instances_read_the_environment_file_themselves(machine: Served, client: ClusterClient) -> None:
    """An edit reaches a running instance and a later one. The pool's own variables still take precedence."""
    first = wait_for_instance(client)
    assert call(client, "variables") == ["hush-1", "hush", "hush-pool"]
    (machine.directory / "worker.env").write_text("KEY=hush-2\nOF_POOL=machine\n")
    done = run_clusterctl("--config", machine.config, "deploy", directory=machine.directory.parent)
    assert done.returncode == 0, done.stderr
    assert call(client, "variables") == ["hush-2", None, "hush-pool"]
    client.instances.replace(first)
    wait_for_instance(client, other_than=first)
    assert call(client, "variables") == ["hush-2", None, "hush-pool"]


def test_a_bug_report_names_each_build_and_no_secret(machine: Served, client: ClusterClient, tmp_path: Path) -> None:
    """The master, the worker and the instance report the build that --version and the status show."""
    wait_for_instance(client)
    version = run_clusterctl("--version").stdout.split()[-1]
    assert "+" in version
    assert version in run_clusterctl("--config", machine.config, "status").stdout
    path = tmp_path / "report.json"
    run_clusterctl("--config", machine.config, "status", "check", "--report", path)
    assert "hush" not in path.read_text()
    report = json.loads(path.read_text())
    assert [each["version"] for each in report["masters"] + report["workers"]] == [version] * 3


def test_ctrl_c_stops_the_instances_and_starts_none(machine: Served, client: ClusterClient, tmp_path: Path) -> None:
    """The master outlives the instance while a task ends, and replaces it only after the next start."""
    stopped = wait_for_instance(client)
    logs = set(machine.directory.glob("data/_instances/gpt/*.log"))
    client.tasks.submit("linger", {"started": str(tmp_path / "started")})
    wait_until((tmp_path / "started").exists, "the task runs")
    assert machine.process is not None
    machine.process.send_signal(signal.SIGINT)
    machine.wait_exit(0)
    assert not find_processes(machine.directory)
    assert set(machine.directory.glob("data/_instances/gpt/*.log")) == logs
    machine.start()
    machine.wait_serving()
    wait_for_instance(client, other_than=stopped)


def test_instances_and_workers_share_one_grace_period(machine: Served, client: ClusterClient, tmp_path: Path) -> None:
    """Two in a row would outlast a reboot. The worker begins to stop at once, but stores the instance's last turn."""
    wait_for_instance(client)
    started = tmp_path / "started"
    allowed = tmp_path / "allowed"
    task = client.tasks.submit("outlast", {"started": str(started), "allowed": str(allowed)}, user="ann")
    wait_until(started.exists, "the task runs")
    stops_before = machine.log.read_text().count("stopping: received SIGTERM")
    assert machine.process is not None
    machine.process.terminate()
    wait_until(lambda: machine.log.read_text().count("stopping: received SIGTERM") > stops_before, "w1 is stopping")
    allowed.touch()
    machine.wait_exit(0)

    machine.start()
    machine.wait_serving()
    task.result(WAIT_S)
    assert len(task.get().attempts) == 1
