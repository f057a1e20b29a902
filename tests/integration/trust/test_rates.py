"""Each user is charged for their own disk, network and programs, and only they are slowed."""

from __future__ import annotations

import ssl
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskFailed
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.process.restrictions.kernel import SIGNALS_ABI, landlock_abi

pytestmark = [pytest.mark.full, pytest.mark.skipif(landlock_abi() < SIGNALS_ABI, reason="needs Linux 6.12")]

SIZE_BYTES = 520_000
"""In both directions, this is just enough for one report to the ledger."""


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_PUT(self) -> None:
        data = self.rfile.read(int(self.headers["Content-Length"]))
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(data) + data)

    def do_GET(self) -> None:
        """Answer /HEADERS/CHUNKS/CHUNK_BYTES. A header has 1 kB."""
        headers, chunks, size_bytes = map(int, self.path.split("/")[1:])
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n" + b"X: %b\r\n" % (b"x" * 999) * headers
        with suppress(ConnectionError):
            self.wfile.write(head + b"\r\n" + b"%x\r\n%b\r\n" % (size_bytes, bytes(size_bytes)) * chunks + b"0\r\n\r\n")


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("rates")


@pytest.fixture(scope="module")
def client(directory: Path) -> Iterator[ClusterClient]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workspace=replace(config.workspace, memory_bytes_max=100 << 20))

    with app_cluster(directory, "tests.support.apps.throttling:app", workers=1, change=change) as cluster:
        yield cluster.client()


@pytest.fixture(scope="module")
def urls(client: ClusterClient, directory: Path) -> Iterator[dict[str, str]]:
    """The addresses of echo servers, by scheme. Any of the cluster's certificates will do."""
    context, key = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), min(directory.rglob("*.key"))
    context.load_cert_chain(key.with_suffix(".crt"), key)
    with ExitStack() as stack:
        found = {}
        for scheme in ("http", "https"):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Echo))
            if scheme == "https":
                server.socket = context.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            found[scheme] = f"{scheme}://127.0.0.1:{server.server_port}"
        yield found


def used(client: ClusterClient, user: str, resource: str) -> float:
    return client.quotas.usage(user).accounts[0].usage.get(f"{resource}_per_month", 0)


def limited_user(client: ClusterClient, **limits: float) -> str:
    client.quotas.set("user", user := unique_name("heavy"), limits=limits)
    wait_until(lambda: limits.items() <= client.quotas.usage(user).accounts[0].limits.items(), "the worker knows")
    return user


def wait_until_slowed(task: Any, limit: str) -> None:
    wait_until(lambda: any(f"slowed to the limit {limit}" in line.text for line in task.logs()), "it is slowed")


def test_each_way_is_charged_once_to_its_user(client: ClusterClient, urls: dict[str, str]) -> None:
    """Two users take each way, so the second gets the first one's connections and threads."""
    ways = [{"way": way, "url": url} for way in ("httpx", "httpx2", "requests", "aiohttp") for url in urls.values()]
    ways += [{"way": "streams", "url": urls["http"]}]
    ways += [{"way": way} for way in ("loop", "pool", "thread", "lines", "raw", "copy", "blob")]
    users = {unique_name(way["way"]): way for way in ways * 2}
    for user, way in users.items():
        arguments = {**way, "size_bytes": SIZE_BYTES}
        client.tasks.submit("echo" if "url" in way else "store", arguments, user=user).result(WAIT_S)
    users[user := unique_name("program")] = way = {"way": "program", "url": urls["http"]}
    program = client.tasks.submit("echo", {**way, "size_bytes": SIZE_BYTES}, user=user)
    for user, way in users.items():
        resource = "network_mb" if "url" in way else "disk_mb"
        wait_until(partial(lambda *of: used(client, *of) >= 1, user, resource), f"{user} is charged")
        assert used(client, user, resource) < 1.1, user
    program.cancel()
    assert {each.name for each in client.quotas.top(100, by="network_mb").accounts} >= {user}


def test_a_transfer_waits_for_its_own_user_only(client: ClusterClient, urls: dict[str, str]) -> None:
    """It continues when the limit is raised."""
    user = limited_user(client, network_mbps=0.001)
    arguments = {"way": "httpx", "url": urls["https"], "size_bytes": SIZE_BYTES}
    wait_until_slowed(heavy := client.tasks.submit("echo", arguments, user=user), "network_mbps")
    client.tasks.submit("echo", arguments, user=unique_name("light")).result(WAIT_S)
    assert heavy.get().state == "running"
    client.quotas.set("user", user, reset=True)
    heavy.result(WAIT_S)


@pytest.mark.parametrize("way", ["httpx", "httpx2", "blocking", "aiohttp", "urllib3"])
def test_a_slowed_user_frees_a_shared_connection(client: ClusterClient, urls: dict[str, str], way: str) -> None:
    user, arguments = limited_user(client, network_mbps=0.001), {"way": way, "url": f"{urls['http']}/0/1/5000000"}
    wait_until_slowed(heavy := client.tasks.submit("download", arguments, user=user), "network_mbps")
    client.tasks.submit("download", arguments, user=unique_name("light")).result(WAIT_S)
    client.quotas.set("user", user, reset=True)
    heavy.result(WAIT_S)


@pytest.mark.parametrize(("way", "path"), [("httpx", "0/200/900"), ("httpx", "50/1/1000"), ("aiohttp", "50/1/1")])
def test_small_chunks_and_headers_wait(client: ClusterClient, urls: dict[str, str], way: str, path: str) -> None:
    user, arguments = limited_user(client, network_mbps=0.001), {"way": way, "url": f"{urls['http']}/{path}"}
    wait_until_slowed(task := client.tasks.submit("download", arguments, user=user), "network_mbps")
    task.cancel()


def test_a_cancelled_tasks_thread_is_still_charged(client: ClusterClient) -> None:
    task = client.tasks.submit("write_after_end", user=(user := unique_name("ann")))
    wait_until(lambda: any("ready" in line.text for line in task.logs()), "the thread runs")
    task.cancel()
    wait_until(lambda: used(client, user, "disk_mb"), "it is charged")


def test_waiting_threads_leave_threads_for_others(client: ClusterClient) -> None:
    heavy = client.tasks.submit("fill_threads", user=limited_user(client, disk_mb_per_s=0.001))
    wait_until_slowed(heavy, "disk_mb_per_s")
    client.tasks.submit("store", {"way": "lines", "size_bytes": SIZE_BYTES}, user=unique_name("light")).result(WAIT_S)
    heavy.cancel()


@pytest.mark.parametrize("way", ["loop", "pool", "anyio"])
def test_use_that_cannot_wait_delays_the_next_task(client: ClusterClient, way: str) -> None:
    user, arguments = limited_user(client, disk_mb_per_s=0.001), {"way": way, "size_bytes": SIZE_BYTES}
    client.tasks.submit("store", arguments, user=user).result(WAIT_S)
    wait_until(lambda: used(client, user, "disk_mb"), "it is charged")
    task = client.tasks.submit("store", arguments, user=user)
    wait_until(lambda: any("over the limit disk_mb_per_s" in each.error for each in task.get().attempts), "it waits")
    task.cancel()


def test_a_program_is_stopped_until_its_user_has_cpu_time(client: ClusterClient) -> None:
    """It cannot drop the mark by which it is found."""
    user, script = limited_user(client, program_cores=0), "exec bash -c 'ulimit -x 5; while :; do :; done'"
    task = client.tasks.submit("shell", {"script": script}, user=user)
    with closing(task.stream()) as outputs:
        process = psutil.Process(next(outputs))
    wait_until(lambda: process.status() == psutil.STATUS_TRACING_STOP, "it is stopped")
    client.quotas.set("user", user, reset=True)
    wait_until(lambda: used(client, user, "program_cpu_s") >= 1, "it continues, and is charged")
    process.kill()
    task.result(WAIT_S)


def test_short_connections_of_a_hidden_program_count(client: ClusterClient, urls: dict[str, str]) -> None:
    code = "import ctypes, urllib.request as u; ctypes.CDLL(None).prctl(4, 0)\n"
    code += f'for _ in range(10): u.urlopen("{urls["http"]}/0/1/101000").read()'
    user, script = unique_name("ann"), f"no_proxy=* {sys.executable} -c '{code}'"
    assert client.tasks.submit("shell_on_loop", {"script": script}, user=user).result(WAIT_S) == 0
    wait_until(lambda: used(client, user, "network_mb") >= 1, "it is charged")


def test_a_program_that_the_event_loop_waits_for_continues(client: ClusterClient) -> None:
    script = f"{sys.executable} -c 'import time\nwhile time.process_time() < 0.3: pass'"
    task = client.tasks.submit("shell_on_loop", {"script": script}, user=limited_user(client, program_cores=0))
    assert task.result(WAIT_S) == 0


@pytest.mark.parametrize("task", ["shell", "shell_on_loop"])
@pytest.mark.parametrize(
    ("script", "problem"),
    [
        ("yes | head -c 65M", "bytes to its pipes"),
        (f"{sys.executable} -c 'import time; data = b\"x\" * (120 << 20); time.sleep(1000)'", "memory_bytes_max"),
        ("cd $TMPDIR; cp /bin/true .; chmod 100 true; ./true; exec sleep 1000", "a file that it may not read"),
    ],
    ids=["output", "memory", "unreadable"],
)
def test_a_program_outside_a_workspace_has_limits(client: ClusterClient, task: str, script: str, problem: str) -> None:
    with pytest.raises(TaskFailed, match=problem):
        client.tasks.submit(task, {"script": script}, user=unique_name("ann")).result(WAIT_S)
