"""Three masters and three workers, their common wall clock, and the services around them."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pyrage

from coordinator.client import ClusterClient
from coordinator.common.config.loader import load
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.ports import free_ports
from tests.integration.year import daemon
from tests.integration.year.provider import Provider
from tests.support.servers.messaging import BOT_SECRET, BOT_TOKEN, BotApi
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.testing import StandInModel

APP = '''"""The example assistant. Each deployment changes the number."""

from worker_agent.examples.assistant import app

DEPLOYMENT = {number}
'''
SITE_MODULE = """import select, time
time.sleep = lambda seconds: select.select([], [], [], seconds) and None
"""
"""libfaketime 0.9.10 also shifts the monotonic deadline of `time.sleep`, which then fails with EINVAL."""
CLOCK_CACHE_S = 1
SNAPSHOT_ENTRIES = 300
"""The jumps skip most of a year's entries. By default the log would only grow, and so hide a leak in a master."""


class Clock:
    """The wall clock of every process of the campaign: an offset in a file, which libfaketime reads."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "app" / "clock"  # Confined handlers can read their app's directory.
        self.variables = {
            "FAKETIME_TIMESTAMP_FILE": str(self._path),
            "FAKETIME_CACHE_DURATION": str(CLOCK_CACHE_S),
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(self._path.parent)]),
            "NO_FAKE_STAT": "1",  # Otherwise each jump would change every file's time, and void the bytecode.
        }

    def create(self) -> None:
        """Start at the real time."""
        self._path.parent.mkdir()
        self._path.with_name("sitecustomize.py").write_text(SITE_MODULE)
        self._write(0)

    def jump_to(self, when: datetime) -> None:
        """Set the clock, and wait until every process reads the new time."""
        step_s = round((when - datetime.now(UTC)).total_seconds())
        assert step_s > 0
        self._write(int(self._path.read_text()) + step_s)
        time.sleep(2 * CLOCK_CACHE_S)  # The library counts the age of its cache in whole seconds.

    def _write(self, offset_s: int) -> None:
        draft = self._path.with_suffix(".new")
        draft.write_text(f"+{offset_s}\n")
        draft.replace(self._path)


class YearDaemon(Daemon):
    """A daemon of whichever release its `environment` has on PYTHONPATH."""

    def __init__(self, program_name: str, daemon_id: str, config: Path, log: Path) -> None:
        super().__init__(program_name, daemon_id, config, log)
        self.has_own_session = True  # In one session, the workers would together get the CPU share of one handler.

    @property
    def command(self) -> list[str]:
        module = daemon.MASTER if self.id.startswith("m") else daemon.WORKER
        return [sys.executable, "-P", daemon.__file__, module, "--config", str(self.config), "--id", self.id]


class YearCluster(LocalCluster):
    daemon_class = YearDaemon


@dataclass
class Site:
    """Everything that runs."""

    directory: Path
    cluster: LocalCluster
    client: ClusterClient
    bot: BotApi
    model: StandInModel
    provider: Provider
    gateway_url: str

    @property
    def daemon_ids(self) -> list[str]:
        """The masters, and then the workers."""
        return [*self.cluster.master_ids, *self.cluster.worker_ids]

    @property
    def data(self) -> Path:
        """The directory with each daemon's data directory."""
        return self.cluster.directory / self.cluster.config.data_directory

    def install(self, daemon_id: str, release: Path) -> None:
        """Choose the sources for a daemon's next start."""
        path = os.pathsep.join([str(release), str(self.directory / "app")])
        self.cluster.process(daemon_id).environment = os.environ | {"PYTHONPATH": path}

    def write_app(self, number: int) -> None:
        """Put a version of the app where the workers start."""
        (self.directory / "app" / "my_assistant.py").write_text(APP.format(number=number))

    def jump_to(self, when: datetime) -> None:
        """Set the clock, and wait until every worker has taken the time from the leader."""
        Clock(self.directory).jump_to(when)

        def have_followed() -> bool:
            nodes = self.client.nodes.list().nodes
            return all(abs(view.metrics.clock_skew_ms) < 60_000 for view in nodes)

        wait_until(have_followed, "the workers follow the clock")


@contextmanager
def prepared_site(directory: Path) -> Iterator[Site]:
    """Start the stand-ins, and configure the cluster. The operator starts it."""
    key = pyrage.x25519.Identity.generate()
    (directory / "backups").mkdir()
    (directory / "backup.key").write_text(str(key))
    gateways = [f"127.0.0.1:{port}" for port in free_ports(3)]

    def configure(config: ClusterConfig) -> ClusterConfig:
        workers = [
            replace(worker, app="my_assistant:app", gateway_address=gateway)
            for worker, gateway in zip(config.workers, gateways, strict=True)
        ]
        return replace(
            config,
            workers=tuple(workers),
            raft=replace(config.raft, snapshot_entries=SNAPSHOT_ENTRIES),
            state=replace(config.state, delete_delay_s=10.0),  # Like the timers in daemon.py, it does not jump.
            cron=load(ROOT / "cluster.toml").cron,
            backup=BackupSettings(
                url=str(directory / "backups"), recipients=(str(key.to_public()),), warn_if_missing=False
            ),
        )

    provider = Provider()
    with (
        BotApi() as bot,
        StandInModel(default=provider.answer) as model,
        YearCluster(directory / "cluster", change=configure) as cluster,
    ):
        gateway_url = f"http://{gateways[0]}"
        os.environ.update(
            model.environment,
            TELEGRAM_TOKEN=BOT_TOKEN,
            TELEGRAM_SECRET=BOT_SECRET,
            TELEGRAM_API_URL=bot.url,
            PUBLIC_URL=gateway_url,
            CLUSTER_CONFIG=str(cluster.config_path),
            no_proxy="*",
        )
        os.chdir(directory / "app")
        yield Site(
            directory=directory,
            cluster=cluster,
            client=cluster.client(timeout_s=WAIT_S / 2),
            bot=bot,
            model=model,
            provider=provider,
            gateway_url=gateway_url,
        )
