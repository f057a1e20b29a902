"""A rolling upgrade under load."""

from __future__ import annotations

import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import wait_serving
from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import Daemon
from tests.integration.tools.deploy.load import running_load
from tests.support.cluster import Cluster
from tests.support.releases import prepare_upgrade
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


def production(config: ClusterConfig) -> ClusterConfig:
    return replace(
        config,
        raft=replace(config.raft, election_timeout_s_min=1.5, election_timeout_s_max=3.0),
        placement=replace(config.placement, shards=12, replicas=3),
        state=replace(config.state, min_in_sync=2),
        workers=tuple(replace(worker, app="agent:app") for worker in config.workers),
    )


def test_no_request_fails_during_an_upgrade(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old and new clients see no error and lose no write while each daemon is upgraded, and one is rolled back."""
    code = prepare_upgrade(tmp_path_factory.mktemp("code"))
    upgraded: set[str] = set()

    def command(daemon: Daemon) -> list[str]:
        module = "coordinator.server.main" if daemon.id.startswith("m") else "worker_agent.main"
        python = ["env", f"PYTHONPATH={code.new if daemon.id in upgraded else code.old}", sys.executable]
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
    shutil.copy(code.old / "worker_agent" / "examples" / "agent.py", tmp_path)
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    with Cluster(tmp_path, change=production) as cluster:
        monkeypatch.setenv("CLUSTER_CONFIG", str(cluster.config_path))
        cluster.start()
        client = cluster.client()
        wait_serving(cluster, client, cluster.worker_ids)
        assert run(["wait", "--wait-timeout", "60"]) == 0
        old_cluster_version = client.status().cluster_version
        waiting = client.tasks.submit("confirm", {"question": "Ship it?"}, user="ann")
        with (
            running_load(["env", f"PYTHONPATH={code.old}"]) as old_load,
            running_load(["env", f"PYTHONPATH={code.new}"]) as new_load,
        ):
            upgrade("m1")
            wait_until(lambda: client.masters.transfer("m1"), "the new release leads")
            upgraded.remove("m1")
            restart("m1")
            wait_until(lambda: client.masters.transfer("m1"), "the master that was rolled back leads")

            upgrade("m1")
            # Both releases lead the other, and each remaining master is stopped while it leads.
            wait_until(lambda: client.masters.transfer("m1"), "the new release leads")
            for master_id in ("m2", "m3"):
                old_load()
                client.masters.transfer(master_id)
                assert client.status().cluster_version == old_cluster_version
                upgrade(master_id)
            for worker_id in cluster.worker_ids:
                assert client.status().cluster_version == old_cluster_version
                assert any("upgrade or start" in each and worker_id in each for each in client.status().problems)
                upgrade(worker_id)
            wait_until(lambda: client.status().cluster_version == code.new_cluster_version, "the version is current")
            old_load()
            new_load()
        # A task keeps the rules of the version that has accepted it.
        newer = client.tasks.submit("confirm", {"question": "Ship it?"}, user="bob")
        assert waiting.get().cluster_version < newer.get().cluster_version == code.new_cluster_version
        waiting.signal("approval", True if waiting.get().cluster_version else "not yet")
        assert waiting.wait(60).state == "succeeded"
        assert client.join_tokens.create()
        assert client.secrets.rotate_key()
        assert not cluster.exited()
