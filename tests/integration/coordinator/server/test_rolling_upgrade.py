"""A rolling upgrade of three real masters."""

import sys
from pathlib import Path

import pytest

from coordinator.common.model.errors import Refused
from coordinator.local.daemons import Daemon
from tests.support.cluster import Cluster
from tests.support.release_master import JOB, NEW_VERSION
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full


def test_a_new_command_is_enabled_only_after_the_last_master_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the API nor a controller can stop an old master with a new command; a late downgrade exits clearly."""
    releases = {"m1": "old", "m2": "old", "m3": "old"}

    def command(daemon: Daemon) -> list[str]:
        arguments = [releases[daemon.id], "--config", str(daemon.config), "--id", daemon.id]
        return [sys.executable, "-m", "tests.support.release_master", *arguments]

    monkeypatch.setattr(Daemon, "command", property(command))
    monkeypatch.chdir(ROOT)
    with Cluster(tmp_path, masters=3, workers=0) as cluster:
        cluster.start()
        cluster.wait_leader()
        client = cluster.client(["m1"])
        wait_until(lambda: "learner" not in {master.role for master in client.status().masters}, "all vote")
        for name in ("m1", "m2"):
            releases[name] = "new"
            cluster.restart(name)
            cluster.wait_rejoined(name)
        refusal = f"set_job_paused needs cluster version {NEW_VERSION}"

        def warnings() -> str:
            return "\n".join(client.status().problems)

        wait_until(lambda: client.masters.transfer("m2"), "a new master leads")
        wait_until(lambda: refusal in warnings(), "the controller is refused")
        assert "upgrade or start m3" in warnings()
        with pytest.raises(Refused, match=refusal):
            client.cron.set_paused(JOB, True)
        old = cluster.client(["m3"])
        (view,) = wait_until(lambda: old.cron.list(job_id=JOB).jobs, "the old master still follows")
        assert not view.job.paused

        # A master that is down may come back with the old release.
        cluster.stop(["m3"])
        wait_until(lambda: client.masters.transfer("m1"), "another leader checks the versions")
        cluster.start(["m3"])
        cluster.wait_rejoined("m3")
        assert client.status().cluster_version < NEW_VERSION

        releases["m3"] = "new"
        cluster.restart("m3")
        wait_until(lambda: client.cron.list(job_id=JOB).jobs[0].job.paused, "the controller succeeds")
        assert client.status().cluster_version == NEW_VERSION
        assert "upgrade or start" not in warnings()
        client.cron.set_paused(JOB, True)

        releases["m3"] = "old"
        cluster.restart("m3")
        downgraded = cluster.process("m3")
        assert wait_until(lambda: downgraded.exit_status, "the downgraded master exits") == 1
        assert f"coordinator: the cluster version is {NEW_VERSION}, but" in downgraded.log.read_text().splitlines()[-1]
