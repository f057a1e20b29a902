"""Daemons of this release beside running masters that are too old for a rolling upgrade."""

import sys
from pathlib import Path

import pytest

from coordinator.common.model.cluster_version import CLUSTER_VERSION, CLUSTER_VERSION_MIN
from coordinator.local.daemons import Daemon
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

ADVICE = "upgrade every daemon to 0.2.0 first, or stop them all before you upgrade"


def test_only_a_stop_of_all_daemons_skips_a_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each other way ends one daemon with an error, while the rest go on and keep the state."""
    upgraded = {"w1"}
    own_command = vars(Daemon)["command"].fget

    def command(daemon: Daemon) -> list[str]:
        program, *arguments = own_command(daemon)
        if daemon.id in upgraded:
            return [program, *arguments]
        return [sys.executable, "-m", "tests.support.release_master", "first", *arguments]

    def last_words(daemon_id: str) -> str:
        daemon = cluster.process(daemon_id)
        assert wait_until(lambda: daemon.exit_status, f"{daemon_id} exits") == 1
        return daemon.log.read_text().splitlines()[-1]

    def files_of_m1() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (cluster.data_directory / "m1").rglob("*") if path.is_file()}

    monkeypatch.setattr(Daemon, "command", property(command))
    monkeypatch.chdir(ROOT)
    with Cluster(tmp_path, masters=3, workers=1) as cluster:
        cluster.start(cluster.master_ids)
        cluster.wait_leader()
        client = cluster.client()
        wait_until(lambda: "learner" not in {master.role for master in client.status().masters}, "all vote")

        # A new master does not start beside old ones.
        cluster.stop(["m1"])
        before = files_of_m1()
        upgraded.add("m1")
        cluster.start(["m1"])
        assert ADVICE in last_words("m1")
        assert files_of_m1() == before

        # A new master that was there first neither leads old ones nor follows them. It may win the first election.
        # The second time, a worker's registration has made its log too short for that.
        for _ in range(2):
            cluster.stop(["m2", "m3"])
            cluster.start(["m1"])
            wait_until(lambda: client.masters.get(cluster.config.masters[0].grpc_address), "m1 has started")
            cluster.start(["m2", "m3"])
            assert ADVICE in last_words("m1")
            assert client.status().cluster_version == 1

            # A new worker leaves.
            cluster.start(["w1"])
            assert ADVICE in last_words("w1")

        # After a stop of all, an old master that returns is the one to exit.
        cluster.stop(["m2", "m3"])
        upgraded.add("m2")
        cluster.start(["m1", "m2"])
        wait_until(lambda: client.status().cluster_version == CLUSTER_VERSION_MIN, "the version rises without m3")
        cluster.start(["m3"])
        assert "install a newer release" in last_words("m3")

        upgraded.add("m3")
        cluster.start(["m3"])
        wait_until(lambda: client.status().cluster_version == CLUSTER_VERSION, "the version is current")
        assert [view.node.id for view in client.nodes.list().nodes] == ["w1"]
