"""Start our cluster or the peer, and sign users in to either."""

from __future__ import annotations

import itertools
import os
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from uuid import uuid4

import aiohttp
import psutil

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Role, ca_files, leaf_files
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.machine import new_cluster
from coordinator.local.ports import free_ports
from tools.benchmarks.result import OURS
from tools.benchmarks.stream.reader import Conversation
from tools.benchmarks.turn.benchmark import scratch
from tools.benchmarks.turn.systems import START_TIMEOUT_S, TurnError, call, when_ready
from tools.dev.environment import ROOT

PEER = "aiohttp"
PROVIDER = (sys.executable, "-m", "tools.benchmarks.stream.provider")
APP = "tools.benchmarks.stream.app:app"


@dataclass(frozen=True)
class System:
    """A server under test."""

    name: str
    urls: Sequence[str]
    """The /v1 of each gateway."""
    ca: Path
    roots: Sequence[psutil.Process]
    service_token: str = ""
    """Creates the users' tokens. The peer needs none."""

    @classmethod
    def of_cluster(cls, cluster: LocalCluster) -> System:
        """Describe a running cluster. Raises TurnError."""
        if cluster.exited():
            raise TurnError("; ".join(cluster.exited()))
        client = cluster.client()
        instances = client.tasks.catalog().instances.values()
        daemons = map(cluster.process, (*cluster.master_ids, *cluster.worker_ids))
        return cls(
            name=OURS,
            urls=[f"{'https' if each.gateway_tls else 'http'}://{each.gateway_address}/v1" for each in instances],
            ca=ca_files(cluster.certificates)[0],
            roots=[psutil.Process(daemon.process_id) for daemon in daemons],
            service_token=client.tokens.create(f"bench-{uuid4().hex}"),
        )

    def connect(self) -> aiohttp.ClientSession:
        """Return a client that opens as many connections as it needs."""
        connector = aiohttp.TCPConnector(limit=0, ssl=ssl.create_default_context(cafile=self.ca))
        return aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())

    async def sign_in(self, http: aiohttp.ClientSession, prefix: str, count: int) -> list[Conversation]:
        """Divide `count` users among the gateways, and return a new conversation for each. Raises TurnError."""
        headers = {"Authorization": f"Bearer {self.service_token}"}
        for url in self.urls:
            await when_ready(http.get, f"{url}/models", headers=headers)
        conversations = []
        for number, url in zip(range(count), itertools.cycle(self.urls)):
            secret = "unused"
            if self.service_token:
                minted = await call(http.post, f"{url}/tokens?user={prefix}{number}", headers=headers)
                secret = minted["token"]
            conversations.append(Conversation(url, secret, thread=uuid4().hex))
        return conversations

    def processes(self) -> list[psutil.Process]:
        """Return the daemons and their descendants of any depth."""
        return [each for root in self.roots for each in (root, *root.children(recursive=True))]


def cpu_s(processes: Sequence[psutil.Process]) -> float:
    """Return the CPU time of some processes, including that of their children that have exited."""
    total_s = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


@contextmanager
def running(provider_url: str, workers: int = 1, app: str = APP) -> Iterator[LocalCluster]:
    """Start a cluster as `clusterctl serve` would. It is killed at the end, so that no backlog delays the stop."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        served = new_cluster()
        return replace(
            served,
            masters=config.masters,
            llm=replace(served.llm, base_url=provider_url),
            workers=tuple(replace(each, app=app, gateway_tls=True) for each in config.workers),
        )

    os.environ["PYTHONPATH"] = str(ROOT)
    with scratch() as directory, LocalCluster(directory, masters=1, workers=workers, change=configure) as cluster:
        cluster.start()
        cluster.wait_ready(START_TIMEOUT_S)
        pools = cluster.client().pools

        def count_ready() -> int:
            instances = [each for pool in pools.list() if pool.name == "default" for each in pool.instances]
            return sum(bool(each.slots) for each in instances)

        wait_until(lambda: count_ready() == workers, START_TIMEOUT_S, "every worker takes tasks")
        yield cluster


@contextmanager
def running_peer(provider_url: str) -> Iterator[System]:
    """Start the peer, with a certificate like that of our gateway. Does not wait for it."""
    with scratch() as directory:
        certificates = LocalCluster(directory, masters=1, workers=1).certificates
        files = leaf_files(certificates, Role.WORKER, "w1")
        [port] = free_ports(1)
        arguments = map(str, (port, provider_url, files.certificate, files.key))
        command = [sys.executable, "-m", "tools.benchmarks.stream.peer", *arguments]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as process:
            try:
                yield System(
                    PEER, urls=[f"https://127.0.0.1:{port}/v1"], ca=files.ca, roots=[psutil.Process(process.pid)]
                )
            finally:
                process.kill()


@contextmanager
def start_system(name: str, provider_url: str) -> Iterator[System]:
    """Start our cluster with one worker, or the peer."""
    if name == PEER:
        with running_peer(provider_url) as peer:
            yield peer
    else:
        with running(provider_url) as cluster:
            yield System.of_cluster(cluster)
