"""An anonymous caller may not hold connections, memory or CPU, and a user's arguments may not stop other users."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import astuple

import grpc
import psutil
import pytest

from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import InvalidArguments, Overloaded, TaskFailed
from coordinator.common.tls.credentials import open_channel
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_process
from tests.support.handlers import handlers_of
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.abuse.attacks import Targets, costly_arguments, gzip_bomb, post
from tools.benchmarks.abuse.benchmark import find_targets

pytestmark = pytest.mark.full

FUZZ_ROUNDS = int(os.environ.get("FUZZ_ROUNDS", "200"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("cluster"), "tools.benchmarks.abuse.app:app", workers=1) as running:
        yield running


@pytest.fixture(scope="module")
def targets(cluster: LocalCluster) -> Targets:
    return find_targets(cluster)


def daemons(cluster: LocalCluster) -> list[psutil.Process]:
    master, worker = (psutil.Process(cluster.process(each).process_id) for each in ("m1", "w1"))
    return [master, worker, gateway_process(cluster, "w1")]


def cpu_s(cluster: LocalCluster) -> float:
    return sum(sum(each.cpu_times()[:2]) for each in daemons(cluster))


def connect(address: str) -> socket.socket:
    return socket.create_connection(split_address(address), WAIT_S)


def status(address: str, request: bytes) -> int:
    with connect(address) as connection:
        connection.sendall(request)
        return int(connection.recv(12)[9:])


@pytest.mark.parametrize("kind", ["unique items", "colliding keys", "backtracking"])
def test_costly_arguments_fail_alone(cluster: LocalCluster, kind: str) -> None:
    """The request fails at the dispatcher or before its handler, and no process that serves others is replaced."""
    tasks, arguments = cluster.client().tasks, costly_arguments()[kind]
    before = {each.pid for each in handlers_of(daemons(cluster)[1].pid)}
    hostile, ordinary = tasks.submit_many(
        [{"name": "count", "arguments": arguments, "user": "mallory"}, {"name": "count", "user": "ann"}]
    )
    assert not isinstance(ordinary, Exception)
    assert ordinary.result(WAIT_S) == 1
    if not isinstance(hostile, Exception):
        with pytest.raises(TaskFailed, match="CPU time"):
            hostile.result(WAIT_S)
    else:  # Overloaded if the machine is too busy to reach the CPU limit within the batch's deadline.
        assert isinstance(hostile, InvalidArguments | Overloaded)
    assert before
    assert all(map(psutil.pid_exists, before))


def test_large_arguments_are_still_validated(cluster: LocalCluster) -> None:
    """Valid ones run, and a mistake in them is reported when they are submitted."""
    tasks, tags = cluster.client().tasks, list(range(20_000))
    assert tasks.submit("count", {"tags": tags}).result(WAIT_S) == len(tags)
    with pytest.raises(InvalidArguments, match="word"):
        tasks.submit("count", {"tags": tags, "word": 7})


def test_nothing_is_decompressed(cluster: LocalCluster, targets: Targets) -> None:
    """Gigabytes of gzipped zeros cost almost no CPU time, and gRPC refuses compressed messages."""
    bomb, before_s = gzip_bomb(), cpu_s(cluster)
    assert status(targets.master_http, post("/join", bomb, "Content-Encoding: gzip")) == 413
    assert status(targets.gateway, post("/v1/tasks/count", bomb, "Content-Encoding: gzip")) == 401
    assert cpu_s(cluster) - before_s < 2

    async def call() -> None:
        async with open_channel(targets.master_grpc, [], cluster.credentials()) as channel:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/grpc.health.v1.Health/Check")
            await check(b"\x7a\x64" + bytes(100), compression=grpc.Compression.Gzip, timeout=WAIT_S)

    with pytest.raises(grpc.RpcError, match="disabled"):
        asyncio.run(call())


@pytest.mark.skipif(not hasattr(psutil, "RLIMIT_NOFILE"), reason="needs prlimit")
def test_idle_connections_do_not_use_up_descriptors(cluster: LocalCluster, targets: Targets) -> None:
    """With more idle connections than the worker has descriptors, a new caller is served."""
    _, *servers = daemons(cluster)
    with ExitStack() as stack:
        for server in servers:
            limits = server.rlimit(psutil.RLIMIT_NOFILE)
            server.rlimit(psutil.RLIMIT_NOFILE, (256, limits[1]))
            stack.callback(server.rlimit, psutil.RLIMIT_NOFILE, limits)
        for address in (targets.gateway, targets.worker_http) * 300:
            stack.enter_context(connect(address))
        request = post("/v1/tasks/count?user=ann&wait_s=30", b"{}", f"Authorization: Bearer {targets.token}")
        assert status(targets.gateway, request) == 200
        assert all(server.num_fds() < 200 for server in servers)
    log = cluster.directory.rglob
    wait_until(lambda: any("too many connections" in each.read_text() for each in log("refusals.jsonl")), "an audit")


def test_ports_with_certificates_close_silent_connections(targets: Targets) -> None:
    """A connection that never starts or finishes its TLS handshake ends within seconds."""
    with ExitStack() as stack:
        addresses = (targets.master_grpc, targets.master_peer, targets.worker_grpc) * 2
        connections = [stack.enter_context(connect(address)) for address in addresses]
        for connection in connections[:3]:
            connection.sendall(b"\x16\x03\x01")
        for connection in connections:
            with suppress(ConnectionError):
                while connection.recv(1_000):
                    pass


def test_fuzzed_bytes_cost_little_on_every_port(cluster: LocalCluster, targets: Targets) -> None:
    """The daemons survive, use little CPU time and memory, and log no traceback."""
    rng, before_s = random.Random(FUZZ_ROUNDS), cpu_s(cluster)
    before_bytes = sum(each.memory_info().rss for each in daemons(cluster))
    seeds = [b"\x16\x03\x01\x3f\xff\x01\xff\xff\xff", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"GET /metrics HTTP/1.1\r\n"]
    seeds += [b"POST /join HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"]
    for address in astuple(targets)[1:] * FUZZ_ROUNDS:
        tail = rng.choice([rng.randbytes(50), b"1\r\na\r\n", b"a: b\r\n", b"Host: a\r\n\r\n"]) * rng.choice([1, 5_000])
        whole = post(rng.choice(["/join", "/v1/tasks/a"]), tail, "Authorization: Bearer a")
        with connect(address) as connection, suppress(OSError):
            connection.settimeout(0.002)
            connection.sendall(rng.choice([rng.choice(seeds) + tail, whole]))
            connection.recv(1)
    assert cluster.client().tasks.submit("count").result(WAIT_S) == 1
    assert cpu_s(cluster) - before_s < 0.1 * FUZZ_ROUNDS
    assert sum(each.memory_info().rss for each in daemons(cluster)) - before_bytes < 200 << 20
    assert not any("Traceback" in cluster.process(each).log.read_text() for each in ("m1", "w1"))
