"""A rolling upgrade from an earlier commit, under load."""

from __future__ import annotations

import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import Refused
from coordinator.core.machine.machine import supported_version
from coordinator.features.backups.settings import BackupSettings
from coordinator.local.daemons import Daemon
from coordinator.local.quickstart import wait_serving
from tests.integration.tools.deploy.load import running_load
from tests.support.cluster import Cluster
from tests.support.old_sources import extract_sources
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

BASELINES = {"e1d07850": 2, "49467be9": 7}
"""Earlier commits, with their cluster versions. Add the tag of the last release once there is one."""
OLDEST = "e1d07850"


def production(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        # The oldest baseline refuses longer timeouts without an option that no longer exists.
        raft=replace(config.raft, election_timeout_s_min=1.5, election_timeout_s_max=3.0),
        placement=replace(config.placement, shards=12, replicas=3),
        state=replace(config.state, min_in_sync=2),
        # The oldest baseline does not know the options that tests set in these three sections.
        tasks=replace(config.tasks, hash_seed=0),
        backup=BackupSettings(),
        worker=replace(config.worker, slots=0),
        workers=tuple(replace(worker, app="agent:app", slots=0) for worker in config.workers),
    )


@pytest.mark.parametrize("baseline", BASELINES)
def test_no_request_fails_during_an_upgrade(
    baseline: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old and new clients see no error and lose no write while each daemon is upgraded, and one is rolled back."""
    previous = extract_sources(baseline, tmp_path_factory.mktemp("previous"))
    upgraded: set[str] = set()

    def command(daemon: Daemon) -> list[str]:
        module = "coordinator.server.main" if daemon.id.startswith("m") else "worker_agent.main"
        python = ["env", f"PYTHONPATH={ROOT if daemon.id in upgraded else previous}", sys.executable]
        return [*python, "-m", module, "--config", str(daemon.config), "--id", daemon.id]

    def upgrade(daemon_id: str) -> None:
        upgraded.add(daemon_id)
        restart(daemon_id)

    def restart(daemon_id: str) -> None:
        assert not cluster.stop([daemon_id])
        cluster.start([daemon_id])
        assert run(["wait", "--wait-timeout", "60"]) == 0
        sys.stdout.write(f"restarted {daemon_id} after {old_load() + new_load()} rounds\n")

    monkeypatch.setattr(Daemon, "command", property(command))
    monkeypatch.chdir(tmp_path)
    # The app stays the same while the cluster is upgraded.
    shutil.copy(previous / "worker_agent" / "examples" / "agent.py", tmp_path)
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    with Cluster(tmp_path, change=production) as cluster:
        monkeypatch.setenv("CLUSTER_CONFIG", str(cluster.config_path))
        cluster.start()
        client = cluster.client()
        wait_serving(cluster, client, cluster.worker_ids)
        assert run(["wait", "--wait-timeout", "60"]) == 0
        with (
            running_load(["env", f"PYTHONPATH={previous}"]) as old_load,
            running_load(["env", f"PYTHONPATH={ROOT}"]) as new_load,
        ):
            upgrade("m1")
            wait_until(lambda: client.masters.transfer("m1"), "the new release leads")
            if baseline == OLDEST:
                # The baseline lacks this command. In the log, it would stop every master that runs the baseline.
                with pytest.raises(Refused, match="needs cluster version"):
                    cluster.client(["m1"]).secrets.rotate_key()
            upgraded.remove("m1")
            restart("m1")
            wait_until(lambda: client.masters.transfer("m1"), "the master that was rolled back leads")

            upgrade("m1")
            # Both releases lead the other, and each remaining master is stopped while it leads.
            wait_until(lambda: client.masters.transfer("m1"), "the new release leads")
            for master_id in ("m2", "m3"):
                old_load()
                client.masters.transfer(master_id)
                assert client.status().cluster_version == BASELINES[baseline]
                upgrade(master_id)
            wait_until(lambda: client.status().cluster_version == supported_version(), "the version is current")
            for worker_id in cluster.worker_ids:
                upgrade(worker_id)
        assert client.join_tokens.create()
        assert client.secrets.rotate_key()
        assert not cluster.exited()
