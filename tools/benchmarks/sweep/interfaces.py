"""Start the sweep's cluster, and use a feature through each of its interfaces."""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryFile

import aiohttp

from coordinator.cli import main as cli
from coordinator.client import connect, connect_async
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import Daemon, program
from coordinator.local.local_cluster import LocalCluster, wait_until
from coordinator.local.machine import new_cluster, with_app
from tools.benchmarks.sweep.feature import Case, Feature, Operation, running
from tools.benchmarks.sweep.meter import Meter
from tools.benchmarks.sweep.watched_worker import LongestStall
from tools.dev.environment import ROOT

APP = "tools.benchmarks.sweep.app:app"
STALL_FILE = "stall"
TIMEOUT_S = 120


def interfaces_of(feature: Feature) -> list[str]:
    """Return the names of the interfaces that offer a feature."""
    offers = {
        "async": feature.python,
        "blocking": feature.python and not feature.is_async_only,
        "http": feature.http,
        "cli": feature.cli,
        "process": feature.is_process_measured,
        "handler": feature.handler,
    }
    return [name for name, offer in offers.items() if offer]


class _WatchedDaemon(Daemon):
    @property
    def command(self) -> list[str]:
        executable, *options = super().command
        if Path(executable).name != "worker-agent":
            return [executable, *options]
        stall_path = str(self.config.with_name(STALL_FILE))
        return [sys.executable, "-P", "-m", f"{__package__}.watched_worker", stall_path, *options]


class _WatchedCluster(LocalCluster):
    daemon_class = _WatchedDaemon


class Site:
    """A running cluster and its callers."""

    def __init__(self, cluster: LocalCluster, stack: ExitStack) -> None:
        self._cluster = cluster
        self._numbers = itertools.count()
        self._shared_cases: dict[tuple[Operation | None, int], Case] = {}
        self._runner = stack.enter_context(asyncio.Runner())
        self._client = connect_async(config=cluster.config_path, timeout_s=TIMEOUT_S)
        stack.callback(lambda: self._runner.run(self._client.close()))
        self._session = self._runner.run(self._open_session())
        stack.callback(lambda: self._runner.run(self._session.close()))
        worker_pid = cluster.process(cluster.worker_ids[0]).process_id
        master_pid = cluster.process(cluster.master_ids[0]).process_id
        assert worker_pid
        assert master_pid
        stall = LongestStall(cluster.directory / STALL_FILE)
        self.meter = Meter(worker_pid=worker_pid, master_pid=master_pid, stall=stall)

    async def _open_session(self) -> aiohttp.ClientSession:
        (instance,) = (await self._client.tasks.catalog()).instances.values()
        headers = {"Authorization": f"Bearer {await self._client.tokens.create('sweep')}"}
        return aiohttp.ClientSession(f"http://{instance.gateway_address}", headers=headers)

    def prepare(self, feature: Feature, size: int) -> Case:
        """Return a case with the data that the feature needs."""
        key = (feature.prepare, size)
        if feature.only_reads and key in self._shared_cases:
            return self._shared_cases[key]
        user = f"user{next(self._numbers)}"
        file = self._cluster.directory / f"{user}.yaml"  # Only `cron apply` cares about the suffix.
        case = Case(user=user, size=size, file=file, client=self._client, session=self._session)
        if feature.prepare:
            self._runner.run(feature.prepare(case))
        if feature.only_reads:
            self._shared_cases[key] = case
        return case

    @contextmanager
    def using(self, feature: Feature, interface: str, case: Case) -> Iterator[Callable[[], None]]:
        """Connect, and yield a function that uses the feature."""
        with ExitStack() as stack:
            if interface == "blocking":
                # It is closed afterwards, because its loop would be woken by the other client's events too.
                client = stack.enter_context(connect(config=self._cluster.config_path, timeout_s=TIMEOUT_S))
                client.state.get(case.user, "connect")
                case = replace(case, client=client)

            def use() -> None:
                self._use(feature, interface, case)
                if feature.only_reads:
                    case.file.unlink(missing_ok=True)  # An export does not overwrite its file.

            yield use

    def _use(self, feature: Feature, interface: str, case: Case) -> None:
        if interface in ("cli", "process"):
            self._run_command(feature.cli, case, is_process=interface == "process")
            return
        operation = {"http": feature.http, "handler": running(feature.handler)}.get(interface, feature.python)
        assert operation
        self._runner.run(operation(case))

    def _run_command(self, template: str, case: Case, *, is_process: bool) -> None:
        arguments = ["--config", str(self._cluster.config_path), "--timeout", str(TIMEOUT_S)]
        arguments += [word.format(case) for word in template.split()]
        with TemporaryFile("w+") as output:
            if is_process:
                status = subprocess.call([program("clusterctl"), *arguments], stdout=output, stderr=output)
            else:
                with redirect_stdout(output), redirect_stderr(output):
                    status = cli.run(arguments)
            if status:
                output.seek(0)
                raise AssertionError(f"`clusterctl {template}` exited with status {status}: {output.read(2000)}")


@contextmanager
def open_site(directory: Path) -> Iterator[Site]:
    """Run one master and one worker with the settings of `clusterctl serve`."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return with_app(replace(new_cluster(), masters=config.masters, workers=config.workers), APP)

    with _WatchedCluster(directory, masters=1, workers=1, change=configure) as cluster, ExitStack() as stack:
        cluster.process(cluster.worker_ids[0]).environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        cluster.start()
        cluster.wait_ready(TIMEOUT_S)
        with cluster.client() as client:
            wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "the worker takes tasks")
        yield Site(cluster, stack)
        stack.close()
        cluster.stop()
