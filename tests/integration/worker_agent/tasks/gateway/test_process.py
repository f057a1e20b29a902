"""A shard worker serves ordinary callers from a process of its own, and P0 from its critical entrance."""

import errno
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import httpx
import psutil
import pytest

from coordinator.common.config.addresses import split_address
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.faults.freezing import frozen
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address, gateway_process
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.priority import GATEWAY_NICE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs nice values and /proc")

APP = "tests.support.apps.critical:app"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("process"), APP, workers=1) as running:
        yield running


def critical_address(cluster: LocalCluster) -> str:
    tasks = cluster.client().tasks
    return wait_until(lambda: tasks.catalog().instances["w1"].critical_address, "the catalog has the entrance")


@contextmanager
def caller(cluster: LocalCluster, address: str, **scope: str) -> Iterator[httpx.Client]:
    """Each request has a new connection."""
    token = cluster.client().tokens.create(uuid4().hex, allow_no_user=not scope, **scope)
    with httpx.Client(
        base_url=f"http://{address}",
        headers={"Authorization": f"Bearer {token}"},
        limits=httpx.Limits(max_keepalive_connections=0),
        timeout=WAIT_S,
    ) as client:
        yield client


def run(http: httpx.Client, task: str, query: str = "", **arguments) -> httpx.Response:
    return http.post(f"/v1/tasks/{task}?wait_s=30{query}", json=arguments)


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_gateway_yields_to_its_worker(cluster: LocalCluster) -> None:
    gateway = gateway_process(cluster, "w1")
    assert gateway.ppid() == cluster.process("w1").process_id
    assert gateway.nice() == max(GATEWAY_NICE, gateway.parent().nice())


def test_critical_work_is_served_while_the_gateway_gets_no_time(cluster: LocalCluster) -> None:
    with caller(cluster, critical_address(cluster)) as http, frozen(gateway_process(cluster, "w1").pid):
        assert run(http, "urgent").json()["result"] == "at once"
        assert run(http, "invert", "&priority=P0", number=4).json()["result"] == 0.25
        assert http.get("/health").status_code == 200


def test_p0_also_works_through_the_ordinary_port(cluster: LocalCluster) -> None:
    with caller(cluster, gateway_address(cluster, "w1")) as http:
        assert run(http, "urgent").json()["result"] == "at once"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/tasks/chat?user=ann", {"message": "hi"}),
        ("/v1/tasks/urgent?user=ann&priority=P3", {}),
        ("/v1/threads/main/messages?user=ann", {"task": "chat", "text": "hi"}),
        ("/v1/chat/completions", {"model": "talk", "messages": [{"role": "user", "content": "hi"}]}),
    ],
)
def test_the_critical_entrance_starts_no_other_class(cluster: LocalCluster, path: str, body: dict) -> None:
    with caller(cluster, critical_address(cluster), user="ann") as http:
        response = http.post(path, json=body)
    assert response.status_code == 400
    assert "takes only the class P0" in response.text
    assert not cluster.client().tasks.list(user="ann").tasks


def test_the_critical_entrance_goes_by_the_class_that_a_token_allows(cluster: LocalCluster) -> None:
    with caller(cluster, critical_address(cluster), user="ann", priority_max="P3") as http:
        assert "takes only the class P0" in run(http, "urgent").text


def test_the_worker_writes_the_gateways_audit_records(cluster: LocalCluster) -> None:
    url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks"
    assert httpx.get(url, timeout=WAIT_S).status_code == 401
    refusals = cluster.data_directory / "w1" / "audit"
    wait_until(lambda: any("HTTP/ListTasks" in each.read_text() for each in refusals.glob("*")), "the record")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM])
def test_the_gateway_leaves_signals_to_its_worker(cluster: LocalCluster, number: int) -> None:
    """systemd's default is to signal every process of a service."""
    gateway = gateway_process(cluster, "w1")
    gateway.send_signal(number)
    with caller(cluster, gateway_address(cluster, "w1")) as http:
        assert run(http, "invert", number=2).json()["result"] == 0.5
    assert gateway_process(cluster, "w1") == gateway


@pytest.mark.smoke
def test_a_killed_gateway_is_replaced_while_new_connections_wait(cluster: LocalCluster) -> None:
    """The status shows the process, and what has happened to it."""
    killed = gateway_process(cluster, "w1")
    with caller(cluster, gateway_address(cluster, "w1")) as http:
        killed.kill()
        wait_until(lambda: has_ended(killed), "the process ends")
        assert run(http, "invert", number=2).json()["result"] == 0.5

    client = cluster.client()
    successor = gateway_process(cluster, "w1").pid
    wait_until(lambda: (each := client.status().gateways.get("w1")) and each.process_id == successor, "the status")
    shown = " ".join(run_clusterctl("--config", str(cluster.config_path), "status").stdout.split())
    assert "1 of 1 processes running" in shown
    assert "the gateway process of w1 was replaced" in shown
    assert "ended by SIGKILL" in shown


def test_a_gateway_fails_its_health_check_while_its_worker_hangs(cluster: LocalCluster) -> None:
    url = f"http://{gateway_address(cluster, 'w1')}/health"
    with frozen(cluster.process("w1").process_id):
        wait_until(lambda: httpx.get(url, timeout=WAIT_S).status_code == 503, "the check fails")
    wait_until(lambda: httpx.get(url, timeout=WAIT_S).status_code == 200, "the check passes")
    start_all(cluster)


def test_a_gateway_finishes_its_requests_when_its_worker_stops(cluster: LocalCluster) -> None:
    gateway = gateway_process(cluster, "w1")
    with caller(cluster, gateway_address(cluster, "w1")) as http, ThreadPoolExecutor(1) as thread:
        answer = thread.submit(run, http, "sleep", "&user=bob", seconds=1)
        wait_until(lambda: cluster.client().tasks.list(user="bob", states=["running"]).tasks, "the task runs")
        assert not cluster.stop(["w1"])
        assert answer.result().json()["state"] == "succeeded"
    assert has_ended(gateway)
    start_all(cluster)


def test_a_killed_worker_leaves_no_gateway_that_holds_the_port(cluster: LocalCluster) -> None:
    address = split_address(gateway_address(cluster, "w1"))
    gateway = gateway_process(cluster, "w1")
    gateway.suspend()  # It cannot notice by itself.
    gateway.parent().kill()
    wait_until(lambda: has_ended(gateway), "the gateway ends")

    def is_refused() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == errno.ECONNREFUSED

    wait_until(is_refused, "the port closes")


@pytest.mark.full
def test_a_new_gateway_knows_the_tokens_without_a_leader(tmp_path: Path) -> None:
    with (
        app_cluster(tmp_path, APP, masters=3, workers=1) as cluster,
        caller(cluster, gateway_address(cluster, "w1")) as http,
    ):
        assert run(http, "invert", number=2).status_code == 200
        cluster.kill("m1")
        cluster.kill("m2")
        killed = gateway_process(cluster, "w1")
        killed.kill()
        wait_until(lambda: has_ended(killed), "the process ends")
        assert http.get("/v1/openapi.json").status_code == 200


@pytest.mark.full
def test_a_hung_gateway_is_replaced(tmp_path: Path) -> None:
    with app_cluster(tmp_path, APP, workers=1) as cluster, caller(cluster, gateway_address(cluster, "w1")) as http:
        hung = gateway_process(cluster, "w1")
        hung.suspend()
        assert run(http, "invert", number=2).json()["result"] == 0.5
        assert has_ended(hung)
        assert "it did not answer for 20 s" in cluster.process("w1").log.read_text()


@pytest.mark.full
def test_connections_do_not_wait_for_a_gateway_that_cannot_start(tmp_path: Path) -> None:
    """The worker goes on trying, and the status says so."""
    broken = tmp_path / "broken"
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\n"
        f"if any(each.endswith('gateway.process') for each in sys.orig_argv) and os.path.exists({str(broken)!r}):\n"
        "    os._exit(3)\n"
    )
    with app_cluster(tmp_path, APP, workers=1) as cluster, caller(cluster, gateway_address(cluster, "w1")) as http:
        broken.touch()
        gateway_process(cluster, "w1").kill()
        with pytest.raises(httpx.TransportError) as failure:
            run(http, "invert", number=2)
        assert not isinstance(failure.value, httpx.TimeoutException)
        client = cluster.client()
        wait_until(lambda: "gateway process of w1 is down" in str(client.status().problems), "the problem")

        broken.unlink()
        wait_until(lambda: client.status().gateways["w1"].process_id, "it runs again")
        assert run(http, "invert", number=2).json()["result"] == 0.5
