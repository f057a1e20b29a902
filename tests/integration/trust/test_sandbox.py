"""A program in a sandbox has its workspace, installed software and the proxies. It has nothing else, and it is limited.

The tests' web server is at 127.0.0.2, because programs reach 127.0.0.1 without the proxy, and find only themselves.
"""

from __future__ import annotations

import json
import shlex
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.client import ClusterClient, TaskHandle
from coordinator.common.config.sdk import LlmSettings, SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskFailed
from coordinator.local.local_cluster import LocalCluster
from tests.support import handlers
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps import sandbox
from tests.support.cluster import unique_name
from tests.support.servers.scripted_model import TOKENS, ScriptedModel, scripted_model
from tests.support.waiting import WAIT_S, wait_until
from worker_agent import RunResult

pytestmark = pytest.mark.full

MIB = 1 << 20


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    (directory := tmp_path_factory.mktemp("site")).joinpath("large").write_bytes(bytes(2_000_000))
    with ThreadingHTTPServer(("127.0.0.2", 0), partial(SimpleHTTPRequestHandler, directory=str(directory))) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield f"127.0.0.2:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def model() -> Iterator[ScriptedModel]:
    with scripted_model() as running, pytest.MonkeyPatch.context() as patch:
        for name, value in running.environment.items():
            patch.setenv(name, value)
        yield running


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, bubblewrap: None, site: str, model: ScriptedModel
) -> Iterator[LocalCluster]:
    """The operator has listed the directory that holds the cluster's files as software."""
    (software := tmp_path_factory.mktemp("software")).joinpath("tool").write_text("installed")

    def change(config: ClusterConfig) -> ClusterConfig:
        settings = SandboxSettings(True, 128 * MIB, allowed_hosts=(site,), read_only_paths=(str(software),))
        return replace(config, sandbox=settings, workspace=replace(config.workspace, bytes_max=16 * MIB, files_max=500))

    with app_cluster(software / "cluster", f"{sandbox.__name__}:app", change=change) as running:
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def shell(client: ClusterClient, script: str, user: str = "", **arguments: Any) -> RunResult:
    task = client.tasks.submit(sandbox.shell, {"script": script, **arguments}, user=user or unique_name("ann"))
    return task.result(WAIT_S)


def succeeding(client: ClusterClient, scripts: list[str], **arguments: Any) -> list[str]:
    lines = [f"bash -c {shlex.quote(each)} >&2 && echo {number}" for number, each in enumerate(scripts)]
    return [scripts[int(number)] for number in shell(client, "\n".join(lines), **arguments).stdout.split()]


def python(source: str) -> str:
    return shlex.join(["python3", "-ISc", source])


def hold(client: ClusterClient, script: str, user: str = "") -> tuple[TaskHandle[str], psutil.Process]:
    """Start a script, and return once it has written a line. Also return the handler's process."""
    task = client.tasks.submit(sandbox.hold, {"script": script}, user=user or unique_name("bob"))
    with closing(task.stream()) as outputs:
        return task, psutil.Process(next(outputs)[1])


def running(mark: str) -> list[psutil.Process]:
    return [each for each in psutil.process_iter(["cmdline"]) if (each.info["cmdline"] or [""])[0] == mark]


def worker_of(cluster: LocalCluster, handler: psutil.Process) -> str:
    return next(
        each for each in cluster.worker_ids if cluster.process(each).process_id == handlers.worker_of(handler).pid
    )


def used(client: ClusterClient, user: str, counter: str) -> float:
    return client.quotas.usage(user).accounts[0].usage.get(f"{counter}_per_month", 0)


def submit_limited(
    client: ClusterClient, name: str, arguments: dict[str, Any], **limits: float
) -> tuple[TaskHandle[Any], str]:
    """Submit an endless task for a new user with one limit, and return the task and the user once it is slowed."""
    client.quotas.set("user", user := unique_name("heavy"), limits=limits)
    task = client.tasks.submit(name, arguments, user=user)
    wait_until(lambda: any(f"slowed to the limit {min(limits)}" in line.text for line in task.logs()), "it is slowed")
    return task, user


def test_a_program_sees_no_other_files_or_processes(cluster: LocalCluster, client: ClusterClient) -> None:
    other, _ = hold(client, "echo of-bob | tee secret-of-bob /tmp/secret-of-bob; exec -a secret-argument sleep 1000")
    private = [
        cluster.config_path,
        cluster.certificates / "authority.key",
        cluster.directory / "data/w1/lock",
    ]
    denied = [f"cat {path}" for path in (*private, "/etc/shadow", __file__, "/proc/1/environ")]
    denied += ["ls /etc/ssl/private", "ls /etc/ssh", "ls /sys", "ls /dev/pts/0", "env | grep OPENAI"]
    denied += ["grep -a 'secret-[a]rgument' /proc/*/cmdline", "find /tmp /workspace /run | grep secret-of-bob"]
    denied += [f"touch {path}/new" for path in ("/", "/usr", "/etc", "/dev", sys.prefix, cluster.directory.parent)]
    denied += ["chmod 666 /dev/null", "chmod 444 /proc/cpuinfo", "unshare -U true", "unshare -n true", "hostname x"]
    denied += ["grep -v '0000000000000000' <(grep ^Cap /proc/self/status)"]
    denied += [python("import ctypes; raise SystemExit(ctypes.CDLL(None).ptrace(0x4206, 1, 0, 0))")]  # PTRACE_SEIZE
    denied += [python("import socket; socket.socket(socket.AF_VSOCK)")]
    allowed = [f"cat {cluster.directory.parent}/tool", "kill -9 1; test $(hostname):$PWD = sandbox:/workspace"]
    assert succeeding(client, denied + allowed) == allowed
    other.cancel()


def test_a_handler_cannot_have_the_workers_files_mounted(cluster: LocalCluster, client: ClusterClient) -> None:
    with pytest.raises(TaskFailed, match="is not a workspace"):
        client.tasks.submit(sandbox.mount, {"path": str(cluster.certificates)}, user="eve").result(WAIT_S)


def test_a_program_reaches_only_public_and_listed_addresses(
    cluster: LocalCluster, client: ClusterClient, site: str, model: ScriptedModel
) -> None:
    other, _ = hold(client, "python3 -u -m http.server 8123")
    urls = ["http://169.254.169.254/", "http://localhost:8123/", f"http://{site[:-1]}/", "https://0x7f.1/"]
    urls += [
        f"{model.environment['OPENAI_BASE_URL']}/models",
        f"http://{cluster.config.masters[0].http_address}/health",
    ]
    ways = ["--noproxy '*'", "--noproxy ''", "--noproxy '' -p", "--noproxy '' -x socks5h://127.0.0.1:3128"]
    denied = [f"curl -fs {way} {url}" for url in urls for way in ways] + [f"curl {ways[0]} http://{site}/"]
    allowed = [f"test $(curl -f {way} http://{site}/large | wc -c) = 2000000" for way in ways[1:]]
    assert succeeding(client, denied + allowed) == allowed
    assert "sandbox.allowed_hosts" in shell(client, f"curl {urls[0]}").stdout
    other.cancel()


def test_a_block_can_narrow_the_network_but_not_widen_it(client: ClusterClient, site: str) -> None:
    fetch = [f"curl -fI http://{site}/", "curl -f http://127.0.0.3/"]
    assert succeeding(client, fetch, hosts=[site, "127.0.0.3"]) == fetch[:1]
    assert succeeding(client, fetch, hosts=[]) == succeeding(client, fetch, hosts=["*.example.com"]) == []


def test_a_nul_byte_does_not_pass_a_host_off_as_a_listed_one(client: ClusterClient, site: str) -> None:
    """The resolver would stop at the NUL byte, and the list would see only the suffix."""
    host, port = site.split(":")
    source = f"""
import os, socket, urllib.parse
proxy = urllib.parse.urlsplit(os.environ["http_proxy"])
connection = socket.create_connection((proxy.hostname, proxy.port))
connection.sendall(b"CONNECT {host}\\0.example.com:{port} HTTP/1.1\\r\\n\\r\\n")
print(connection.recv(1000).decode())
"""
    assert "403 Forbidden" in shell(client, python(source), hosts=["*.example.com"]).stdout


def test_a_program_calls_the_model_as_its_user_and_cannot_pose_as_it(
    client: ClusterClient, model: ScriptedModel
) -> None:
    port = model.environment["OPENAI_BASE_URL"].split(":")[2].removesuffix("/v1")
    impostor, _ = hold(client, f"python3 -u -m http.server --bind :: {port}")
    body = json.dumps({"model": LlmSettings().model, "messages": [{"role": "user", "content": "hi"}]})
    script = f"curl -f $OPENAI_BASE_URL/chat/completions -H \"Authorization: Bearer $OPENAI_API_KEY\" -d '{body}'"
    result = client.tasks.submit(sandbox.with_model, {"script": script}, user=(user := unique_name("ann"))).result(
        WAIT_S
    )
    assert json.loads(result.stdout)["choices"][0]["message"]["content"] == "1: hi"
    wait_until(lambda: client.quotas.usage(user).accounts[0].usage.get("tokens_per_day") == TOKENS, "it is charged")
    impostor.cancel()


@pytest.mark.parametrize("end", ["return", "cancel", "erase", "handler"])
def test_no_program_outlives_its_task(client: ClusterClient, end: str) -> None:
    mark, user = unique_name("survivor"), unique_name("ann")
    escape = f"(unshare -U true; exec setsid bash -c 'touch /tmp/up; exec -a {mark} sleep 1000') &"
    task, handler = hold(client, f"{escape} until test -e /tmp/up; do sleep 0.01; done; echo; sleep 1000", user)
    wait_until(lambda: running(mark), "the program runs")
    match end:
        case "return":
            next(each for each in running(mark)[0].parents() if each.name() in ("bash", "sleep")).kill()
        case "cancel":
            task.cancel()
        case "erase":
            client.users.erase(user)
        case "handler":
            handler.kill()
    wait_until(lambda: not running(mark), "the program is gone")
    assert end == "handler" or handler.is_running()


@pytest.mark.parametrize(
    "script",
    [
        "head -c 160M /dev/zero > large; sleep 1000",
        "exec 3> large; rm large; head -c 160M /dev/zero >&3; sleep 1000",
        "fallocate -l 1G large || { mkdir a; head -c 40M /dev/zero > a/large; chmod 0 a; sleep 1000; }",
        "seq 2000 | xargs touch; sleep 1000",
    ],
    ids=["plain", "deleted", "hidden", "inodes"],
)
def test_filling_the_disk_fails_the_task_and_keeps_the_last_version(client: ClusterClient, script: str) -> None:
    shell(client, "touch kept", user := unique_name("ann"))
    with pytest.raises(TaskFailed, match=r"WorkspaceTooLarge.*wrote over"):
        shell(client, script, user)
    assert shell(client, "ls", user).stdout == "kept\n"


def test_memory_is_limited_even_in_mapped_files(client: ClusterClient) -> None:
    source = """import ctypes, mmap, os, time
kept = []
for _ in range(10):
    os.ftruncate(file := ctypes.CDLL(None).memfd_create(b"hog", 0), 64 << 20)
    kept.append(mmap.mmap(file, 0))
    for _ in range(64): kept[-1].write(bytes(1 << 20))
time.sleep(1000)"""
    task = client.tasks.submit(sandbox.shell, {"script": python(source)}, user=unique_name("ann"))
    assert task.result(WAIT_S).exit_status == -9
    assert any("sandbox.memory_bytes_max" in line.text for line in task.logs())


def test_traffic_is_charged_and_waits_for_its_own_user_only(client: ClusterClient, site: str) -> None:
    """It continues when the limit is raised."""
    fetch = f"curl -s http://{site}/large | wc -c"
    heavy, user = submit_limited(client, "shell", {"script": f"while {fetch}; do sleep 0.1; done"}, network_mbps=0.001)
    light = unique_name("light")
    assert shell(client, fetch, light).stdout == "2000000\n"
    wait_until(lambda: 1 <= used(client, light, "network_mb") < 2.1, "it is charged")
    before_mb = used(client, user, "network_mb")
    client.quotas.set("user", user, reset=True)
    wait_until(lambda: used(client, user, "network_mb") > before_mb + 2, "it continues")
    heavy.cancel()


def test_programs_pause_until_their_user_has_cpu_time(client: ClusterClient) -> None:
    heavy, user = submit_limited(client, "shell", {"script": "while /bin/true; do :; done"}, program_cores=0)
    assert shell(client, "true").exit_status == 0
    before_s = used(client, user, "program_cpu_s")
    client.quotas.set("user", user, reset=True)
    wait_until(lambda: used(client, user, "program_cpu_s") > before_s, "it continues, and is charged")
    heavy.cancel()


@pytest.mark.parametrize(
    ("name", "arguments"),
    [("store", {}), ("shell", {"script": "while head -c 200K /dev/zero > a; do sync a; sleep 0.1; done"})],
)
def test_disk_use_waits_for_the_rate(client: ClusterClient, name: str, arguments: dict[str, Any]) -> None:
    submit_limited(client, name, arguments, disk_mb_per_s=0.001)[0].cancel()


def test_status_says_whether_limits_are_approximate(client: ClusterClient) -> None:
    has_cgroup = "/sandboxes-" in Path(f"/proc/{_program(client).pid}/cgroup").read_text()
    assert any("approximate" in gap for gap in client.status().confinement_gaps) != has_cgroup


def _program(client: ClusterClient) -> psutil.Process:
    hold(client, f"exec -a {(mark := unique_name('mark'))} bash -c 'echo; sleep 2; :'")
    return running(mark)[0]


def test_a_step_and_a_virtual_environment_survive_their_worker(cluster: LocalCluster, client: ClusterClient) -> None:
    """The other worker continues from the step's files, and no program outlives the killed one."""
    user, mark = unique_name("ann"), unique_name("survivor")
    make = "python3 -m venv --without-pip env && echo 'print(42)' > $(echo env/lib/*/site-packages)/mine.py"
    assert shell(client, make, user).exit_status == 0
    task = client.tasks.submit(sandbox.interrupted, user=user)
    with closing(task.stream()) as outputs:
        worker = worker_of(cluster, psutil.Process(next(outputs)))
    for _ in cluster.worker_ids * 4:
        hold(client, f"echo; exec -a {mark} sleep 1000")
    victims = [each for each in running(mark) if cluster.process(worker).process_id in [p.pid for p in each.parents()]]
    cluster.kill(worker)
    assert task.result(WAIT_S) == ["attempt1\n", "attempt1\n"]
    assert shell(client, "env/bin/python -m mine", user).stdout == "42\n"
    wait_until(lambda: not set(victims) & set(running(mark)), "its programs are gone")
    for each in running(mark):
        with suppress(psutil.Error):
            each.kill()
    cluster.start([worker])
    wait_for_instances(cluster)
