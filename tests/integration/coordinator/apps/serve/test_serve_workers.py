"""`clusterctl serve` with several workers on a machine."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest

from coordinator.client import ClusterClient, connect
from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import CoordinatorError
from tests.support.forking import run_clusterctl
from tests.support.gateway import GATEWAY_MODULE
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [
    pytest.mark.full,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(sys.platform != "linux", reason="127.0.0.0/8"),
]

SOURCE = """
import asyncio
from worker_agent import App
app = App()
@app.task
async def word(delay_s: float = 0):
    await asyncio.sleep(delay_s)
    return "first word"
"""
USERS = [f"user-{number}" for number in range(16)]


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Served]]:
    monkeypatch.setenv("CLUSTER__PLACEMENT__SHARDS", "4")
    monkeypatch.setenv("CLUSTER__PLACEMENT__MOVE_COOLDOWN_S", "1")
    (tmp_path / "mine.py").write_text(SOURCE)
    (tmp_path / ".deployignore").write_text("127.*")
    served = [Served(tmp_path / host, host, workers=2) for host in loopback_hosts(3)]
    yield served
    for each in served:
        each.kill()


def wait_placed(client: ClusterClient, machines: list[Served], workers: int) -> None:
    """Wait until so many workers hold shards, and each shard has exactly one replica on each of these machines."""
    wanted = sorted(each.host for each in machines)

    def is_placed() -> bool:
        shards = client.shards.list().shards
        hosts = {view.node.id: split_address(view.node.grpc_address)[0] for view in client.nodes.list().nodes}
        holders = {name for shard in shards for name in shard.in_sync}
        if len(holders) != workers or any(sorted(hosts[name] for name in each.in_sync) != wanted for each in shards):
            raise CoordinatorError(str([shard.in_sync for shard in shards]))
        return not client.status().moves

    wait_until(is_placed, "the shards are placed")


def write_names(client: ClusterClient) -> None:
    for user in USERS:
        client.state.put(user, "name", user.encode())


def check_service(client: ClusterClient, machine: Served, word: str = "first word") -> None:
    for user in USERS:
        entry = client.state.get(user, "name")
        assert entry
        assert entry.value == user.encode()
        assert word in machine.post(f"/v1/tasks/word?user={user}&wait_s=30", {})[1]


def has_gateway_socket(process: psutil.Process) -> bool:
    return any(each.laddr and each.laddr.port in (7501, 7551) for each in process.net_connections())


def answering_workers(machine: Served) -> set[str]:
    with httpx.Client(verify=False, limits=httpx.Limits(max_keepalive_connections=0)) as http:
        return {http.get(f"https://{machine.host}:7501/health").json()["instance_id"] for _ in range(30)}


@pytest.mark.timeout(4 * WAIT_S)
def test_one_machine_changes_its_number_of_workers(machines: list[Served]) -> None:
    """It keeps its data and its one port, has one copy throughout, and lets running turns end when it stops."""
    machine = machines[0]
    machine.start("--app", "mine:app", "--host", machine.host, "--workers", "1")
    machine.wait_serving()
    with connect(config=machine.config) as client:
        write_names(client)
        assert machine.stop() == 0
        machine.start("--workers", "2")
        assert "ONE copy" in machine.wait_serving()
        wait_placed(client, [machine], workers=2)
        check_service(client, machine)
        assert not client.status().shards_short_of_replicas

        (further_id,) = set(machine.daemons()) - {"m1", "w1"}
        further = psutil.Process(machine.daemons()[further_id])
        (holder,) = filter(has_gateway_socket, further.children(recursive=True))
        assert GATEWAY_MODULE in holder.cmdline()
        with socket.socket() as stranger:
            stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            with pytest.raises(OSError, match="in use"):
                stranger.bind((machine.host, 7501))
        psutil.Process(machine.daemons()["w1"]).suspend()
        wait_until(lambda: answering_workers(machine) == {further_id}, "the hung worker's gateway has left the port")
        os.kill(machine.daemons()["w1"], signal.SIGKILL)
        assert machine.post("/v1/tasks/word", {}, token="wrong")[0] == 401
        wait_until(lambda: machine.log.read_text().count("worker w1 ready") == 3, "w1 is restarted")
        check_service(client, machine)

        # All turns have one owner, but enter through both workers. They outlast the grace of an idle one.
        with ThreadPoolExecutor(6) as pool:
            path = "/v1/tasks/word?user=ann&wait_s=30"
            replies = [pool.submit(machine.post, path, {"delay_s": 9}) for _ in range(6)]
            wait_until(lambda: sum(each.metrics.running_tasks for each in client.nodes.list().nodes) >= 6, "they run")
            assert machine.stop() == 0
            assert all("first word" in reply.result()[1] for reply in replies)

        machine.start("--workers", "1")
        machine.wait_serving()
        wait_until(lambda: f"{further_id} has retired" in machine.log.read_text(), "the second worker retires")
        assert [view.node.id for view in client.nodes.list().nodes] == ["w1"]
        assert not (machine.directory / "data" / further_id).exists()
        check_service(client, machine)


@pytest.mark.timeout(5 * WAIT_S)
def test_two_workers_on_each_of_three_machines(machines: list[Served], tmp_path: Path) -> None:
    """Each machine has one copy of each shard, through a deployment, the loss of one machine, and a removal."""
    first, second, third = machines
    first.start("--app", "mine:app", "--host", first.host)
    assert "release  1;" in first.wait_serving()
    with connect(config=first.config) as client:
        write_names(client)
        token, addresses = client.join_tokens.create(role="master", uses=2)
    for machine in (second, third):
        machine.start("--join", addresses, "--token", token.encode(), "--host", machine.host)
    for machine in (second, third):
        machine.wait_serving()

    with connect(config=second.config) as client:
        wait_placed(client, machines, workers=6)
        wait_until(lambda: client.status().master_failures_survived, "three masters vote")
        settings = client.status().settings
        assert (settings.replicas, settings.min_in_sync) == (3, 2)
        (tmp_path / "mine.py").write_text(SOURCE.replace("first", "second"))
        deployed = run_clusterctl("--config", first.config, "deploy", directory=tmp_path)
        assert deployed.returncode == 0, deployed.stderr

        first.kill()
        wait_placed(client, [second, third], workers=4)
        check_service(client, third, "second word")
        status = client.status()
        assert (status.copies_min, status.shards_short_of_replicas, status.worker_failures_survived) == (2, 4, 0)

        first.start()
        first.wait_serving()
        wait_placed(client, machines, workers=6)
        removed = run_clusterctl("--config", second.config, "machines", "remove", third.host, "--drain")
        assert removed.returncode == 0, removed.stderr
        assert "was removed from the cluster" in third.wait_exit(0)
        wait_placed(client, [first, second], workers=4)
        check_service(client, first, "second word")
