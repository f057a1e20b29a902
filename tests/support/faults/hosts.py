"""Six network hosts that `init machines` has set up, and users who chat with them. The gateways have no TLS."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from coordinator.client import ClusterClient, connect
from coordinator.local.daemons import program
from tests.support.faults import slow_sync
from tests.support.waiting import wait_until
from tools.dev.hosts import can_create_hosts, on_host, with_hosts

ROOT = Path(__file__).parents[3]
MASTERS = (1, 2, 3)
WORKERS = (4, 5, 6)
USERS = int(os.environ.get("HOSTS_USERS") or 24)
"""Lower it to measure delays on a machine that this many users saturate."""


class Load:
    """Users who chat without a pause, through the gateways of w5 and w6. No request is retried."""

    def __init__(self, client: ClusterClient) -> None:
        self.client = client
        self.token = client.tokens.create("load")
        self.failures: list[str] = []
        self.latencies_s: list[float] = []
        self.timeline: list[tuple[float, float]] = []
        """When each turn began, and its latency."""
        self.turns = dict.fromkeys((f"user-{number}" for number in range(USERS)), 0)
        for user in self.turns:
            threading.Thread(target=self.chat, args=(user,), daemon=True).start()

    def chat(self, user: str) -> None:
        for host in itertools.cycle(WORKERS[1:]):
            started_s = time.monotonic()
            try:
                task = self.request(host, f"/v1/tasks/chat?user={user}&wait_s=45", b'{"message": "hi"}')
                self.turns[user] += 1
                assert task["result"].startswith(f"Message {self.turns[user]}:"), task
                self.request(host, f"/v1/tasks/{task['id']}")  # This goes over gRPC, and not over the link.
            except (OSError, AssertionError, KeyError) as error:
                self.failures.append(f"{user}: {error!r}")
            latency_s = time.monotonic() - started_s
            self.latencies_s.append(latency_s)
            self.timeline.append((started_s, latency_s))
            time.sleep(1)

    def request(self, host: int, path: str, body: bytes | None = None) -> dict[str, str]:
        request = urllib.request.Request(f"http://10.9.0.{host}:7501{path}", body)
        request.add_header("Authorization", f"Bearer {self.token}")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            answer: dict[str, str] = json.load(response)
            return answer

    def wait_for_all(self) -> None:
        """Wait until each user has had a turn that began after this call."""
        before = dict(self.turns)
        wait_until(lambda: self.failures or all(self.turns[each] > before[each] + 1 for each in before), "all users")
        assert not self.failures, self.failures

    def is_whole(self) -> bool:
        status, shards = self.client.status(), self.client.shards.list().shards
        return not status.problems and not status.moves and all(len(each.in_sync) == len(WORKERS) for each in shards)

    def has_problem(self, text: str) -> bool:
        return any(text in each for each in self.client.status().problems)

    @contextmanager
    def fault(self, name: str, cause: AbstractContextManager[None]) -> Iterator[None]:
        """Keep up a fault. All users must be served meanwhile, and the cluster must be whole again afterwards."""
        first = len(self.latencies_s)
        with cause:
            self.wait_for_all()
            yield
            self.wait_for_all()
        repaired_s = time.monotonic()
        wait_until(lambda: all(len(each.in_sync) == 3 for each in self.client.shards.list().shards), "replication")
        replicated_s = time.monotonic() - repaired_s
        wait_until(self.is_whole, "a status without problems")
        slowest = f"slowest of {len(self.latencies_s) - first} turns {max(self.latencies_s[first:]):.1f} s"
        print(f"{name}: {slowest}, replicated {replicated_s:.1f} s after the repair", flush=True)  # noqa: T201
        assert not self.failures, self.failures


@contextmanager
def cut(*pairs: tuple[int, int]) -> Iterator[None]:
    """Drop the packets from the first host of each pair to the second."""
    for source, target in pairs:  # No host has this address, so nothing tells the sender.
        ip(source, "replace", target, "lladdr", "02:00:00:00:00:99", "nud", "permanent")
    yield
    for source, target in pairs:
        ip(source, "delete", target)


@contextmanager
def narrow(host: int, rate: str) -> Iterator[None]:
    """Limit both directions of a host's link to a rate such as "1mbit". Packets queue for up to a second."""
    ends = [("tc", "qdisc"), ("tc", "-n", f"h{host}", "qdisc")]
    devices = [f"v{host}", "eth0"]
    limit = ["tbf", "rate", rate, "burst", "4k", "latency", "1s"]
    for command, device in zip(ends, devices, strict=True):
        subprocess.run([*command, "add", "dev", device, "root", *limit], check=True)
    yield
    for command, device in zip(ends, devices, strict=True):
        subprocess.run([*command, "delete", "dev", device, "root"], check=True)


def measure_traffic_kbit_per_s(host: int, duration_s: float) -> float:
    """Watch a host's link, and return the rate of its busier direction."""
    before = _carried_bytes(host)
    time.sleep(duration_s)
    after = _carried_bytes(host)
    carried_bytes = max(after[direction] - before[direction] for direction in after)
    return 8 * carried_bytes / 1_000 / duration_s


def _carried_bytes(host: int) -> dict[str, int]:
    [device] = json.loads(subprocess.check_output(["ip", "-json", "-statistics", "link", "show", f"v{host}"]))
    return {direction: device["stats64"][direction]["bytes"] for direction in ("rx", "tx")}


def ip(host: int, action: str, target: int, *arguments: str) -> None:
    subprocess.run(
        ["ip", "-n", f"h{host}", "neighbor", action, f"10.9.0.{target}", "dev", "eth0", *arguments], check=True
    )


def start(directory: Path, host: int, cgroups: Path | None, slow_sync_library: Path | None = None) -> None:
    bundle, role = directory / "machines" / f"10.9.0.{host}", "master" if host in MASTERS else "worker"
    variables = {"CLUSTER_CONFIG": str(bundle / "cluster.toml"), "CLUSTER__SECURITY__DIRECTORY": str(bundle / role)}
    if role == "worker":  # As in its systemd unit.
        ports = {"GRPC": 7301, "HTTP": 7401, "GATEWAY": 7501}
        variables |= {f"CLUSTER__WORKER__{name}_ADDRESS": f"0.0.0.0:{port}" for name, port in ports.items()}
        variables["CLUSTER__WORKER__GATEWAY_TLS"] = "false"  # Each request of `Load` would pay for a handshake.
    if (clock := directory.parent / f"clock{host}").exists():  # The offset of its wall clock, for libfaketime.
        variables["FAKETIME_TIMESTAMP_FILE"] = str(clock)
    if slow_sync_library:
        variables |= slow_sync.variables_for(slow_sync_library, host)
    daemon = str(program("coordinator" if role == "master" else "worker-agent"))
    command = on_host(host, daemon, "--id", f"{role[0]}{host}")
    if cgroups:
        command = ["sh", "-c", f'echo $$ > {cgroups}/h{host}/cgroup.procs; exec "$@"', "sh", *command]
    with (directory / f"h{host}.log").open("w") as log:
        subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)


@contextmanager
def loaded_cluster(
    directory: Path, cgroups: Path | None = None, disk: Path | None = None, slow_sync_library: Path | None = None
) -> Iterator[Load]:
    """Start the daemons and the users. Each host joins its group hN under `cgroups`, and w4 has its data on `disk`."""
    hosts = [f"10.9.0.{each}" for each in (*MASTERS, *WORKERS)]
    app = "--app=tests.support.apps.hosts:app"
    subprocess.run([program("clusterctl"), "init", "machines", directory, *hosts, app], check=True, capture_output=True)
    if disk:
        (data := directory / "machines" / "10.9.0.4" / "data").mkdir()
        subprocess.run(["mount", "--bind", disk, data], check=True)
    for host in (*MASTERS, *WORKERS):
        start(directory, host, cgroups, slow_sync_library)
    with connect(config=directory / "cluster.toml") as client:
        wait_until(lambda: [pool for pool in client.pools.list() if len(pool.instances) == 3], "three instances")
        wait_until((load := Load(client)).is_whole, "full replication")
        load.wait_for_all()
        yield load


def run_on_hosts(scenario: Callable[..., None], *paths: Path) -> None:
    """Call a module's function in a process that is connected to the hosts."""
    if not can_create_hosts():
        pytest.skip("needs iproute2 and user namespaces")
    file, name = scenario.__code__.co_filename, scenario.__name__
    script = f"import pathlib, runpy, sys; runpy.run_path({file!r})[{name!r}](*map(pathlib.Path, sys.argv[1:]))"
    command = with_hosts(sys.executable, "-c", script, *map(str, paths))
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
