"""Start and stop the systems of `tools/bench tasks`."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from coordinator.client import AsyncClusterClient
from coordinator.common.config.sections.tasks import PoolSettings, TaskSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.ports import free_ports
from tools.benchmarks.overload.cores import gateways
from tools.benchmarks.result import OURS
from tools.benchmarks.state.redis_cluster import REDIS, RedisProcess
from tools.benchmarks.tasks import peers
from tools.benchmarks.tasks.sink import SLOTS_VARIABLE, TIMEOUT_S, Sink
from tools.dev import debian_package
from tools.dev.debian_package import POSTGRES
from tools.dev.environment import ROOT
from tools.dev.models import add_packages


@dataclass(frozen=True, slots=True)
class System:
    """A running system."""

    name: str
    sink: Sink
    submit: Callable[[int], Awaitable[object]]
    results: Callable[[], Awaitable[int]]
    """Count the stored results of everything that `submit` sent."""
    processes: dict[str, psutil.Process]

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU time of the client, of each daemon, of its gateway, and of its other children."""
        used_s = {"client": sum(psutil.Process().cpu_times()[:2])}
        for name, process in self.processes.items():
            used_s[name] = sum(process.cpu_times()[:2])
            children = process.children(recursive=True)
            gateway_processes = gateways(children)
            for child in children:
                kind = f"{name} gateway" if child in gateway_processes else f"{name} children"
                with suppress(psutil.NoSuchProcess):
                    used_s[kind] = used_s.get(kind, 0) + sum(child.cpu_times()[:2])
        return used_s


class Command(Daemon):
    """A daemon with any command line."""

    def __init__(self, log: Path, *arguments: str) -> None:
        super().__init__(log.stem, log.stem, log, log)
        self.arguments = arguments

    @property
    def command(self) -> list[str]:
        return list(self.arguments)


class Testbed(AsyncExitStack):
    """A temporary directory, and the processes that are stopped before it is removed."""

    def __init__(self, directory: Path | None = None) -> None:
        """Use `directory` if given, and leave it in place."""
        super().__init__()
        self.directory = directory or Path(self.enter_context(tempfile.TemporaryDirectory(prefix="coordinator-bench-")))
        self.sink = Sink(self.directory / "sink")
        self.processes: dict[str, psutil.Process] = {}
        os.environ["PYTHONPATH"] = str(ROOT)

    def start(self, name: str, daemon: Daemon) -> None:
        daemon.start()
        self.callback(daemon.stop)
        self.processes[name] = psutil.Process(daemon.process_id)

    def start_redis(self) -> str:
        (port,) = free_ports(1)
        server = RedisProcess(debian_package.install(REDIS), port, self.directory / "redis", {"save": ""})
        self.start("broker", server)
        wait_until(lambda: "Ready to accept" in server.log.read_text(), TIMEOUT_S, "Redis starts")
        return f"redis://127.0.0.1:{port}"

    def start_postgres(self) -> str:
        binary, environment = debian_package.install(POSTGRES), dict(os.environ)
        programs, data, (port,) = binary.resolve().parent, self.directory / "postgres", free_ports(1)
        if binary == POSTGRES.cached:  # Run a copy, because the cache may be in root's private home directory.
            copy = shutil.copytree(POSTGRES.directory, self.directory / "package", symlinks=True)
            programs = copy / POSTGRES.program_directory
            environment["LD_LIBRARY_PATH"] = ":".join(map(str, copy.glob("usr/lib/*-linux-*")))
        data.mkdir()
        user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
        if user:
            self.directory.chmod(0o711)
            shutil.chown(data, user)

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "-D", str(data), *arguments]
            subprocess.run(command, user=user, cwd=data, env=environment, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--username=bench", "--auth=trust", "--encoding=UTF8", "--no-sync")
        run("pg_ctl", "start", "-l", "log", "-o", f"-h 127.0.0.1 -p {port} -k ''")
        self.callback(run, "pg_ctl", "stop", "-m", "fast")
        self.processes["broker"] = psutil.Process(int((data / "postmaster.pid").read_text().split()[0]))
        return f"postgresql://bench@127.0.0.1:{port}/postgres"


@asynccontextmanager
async def peer_system(name: str, slots: int) -> AsyncIterator[System]:
    """Run a peer with `slots` per handler process. Raises InstallError if it cannot be installed."""
    kind = peers.PEERS[name]
    async with Testbed() as testbed:
        if kind.pins:
            os.environ["PYTHONPATH"] += f"{os.pathsep}{add_packages(*kind.pins)}"
        peer = kind(testbed.start_redis() if kind.server == "redis" else testbed.start_postgres(), slots)
        await testbed.enter_async_context(peer.connected())
        command = (sys.executable, "-m", peers.__name__, name, peer.url, str(slots))
        for number in range(1, peer.workers + 1):
            testbed.start(f"worker {number}", Command(testbed.directory / f"w{number}.log", *command))
        yield System(name, testbed.sink, peer.submit, peer.results, testbed.processes)


@asynccontextmanager
async def our_system(
    slots: int,
    *,
    app: str = "app",
    workers: int = peers.PROCESSES,
    pools: tuple[PoolSettings, ...] = (),
) -> AsyncIterator[tuple[System, AsyncClusterClient]]:
    """Run one master, and workers with one handler process each."""
    async with Testbed() as testbed:
        os.environ[SLOTS_VARIABLE] = str(slots)

        def configure(config: ClusterConfig) -> ClusterConfig:
            return replace(
                config,
                placement=replace(config.placement, shards=4, replicas=2),
                tasks=TaskSettings(pools=pools),
                workers=tuple(replace(each, app=f"tools.benchmarks.tasks.app:{app}") for each in config.workers),
            )

        cluster = testbed.enter_context(LocalCluster(testbed.directory, masters=1, workers=workers, change=configure))
        cluster.start()
        cluster.wait_ready()
        list_pools = cluster.client().pools.list
        wait_until(lambda: {pool.slots for pool in list_pools()} == {workers * slots}, TIMEOUT_S, "all slots are ready")
        for daemon_id in (*cluster.master_ids, *cluster.worker_ids):
            name = "master" if daemon_id in cluster.master_ids else f"worker {daemon_id[1:]}"
            testbed.processes[name] = psutil.Process(cluster.process(daemon_id).process_id)
        client = AsyncClusterClient([cluster.config.masters[0].grpc_address], credentials=cluster.credentials())
        testbed.push_async_callback(client.close)
        ids: list[str] = []

        async def submit(number: int) -> None:
            ids.append((await client.tasks.submit("record", {"number": number})).id)

        async def results() -> int:
            found = 0
            for first in range(0, len(ids), 1_000):
                calls = (client.tasks.handle(each).result(TIMEOUT_S) for each in ids[first : first + 1_000])
                found += sum(isinstance(each, int) for each in await asyncio.gather(*calls, return_exceptions=True))
            return found

        yield System(OURS, testbed.sink, submit, results, testbed.processes), client
