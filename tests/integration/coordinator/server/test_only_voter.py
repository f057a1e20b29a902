"""What an operator is told when one master votes: after a removal, with its data lost, and with its disk full."""

from __future__ import annotations

import json
import shutil
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, restart_with
from tests.support.faults.small_disk import fill, small_disk
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


def clusterctl(cluster: LocalCluster, *arguments: str | Path, status: int = 0) -> str:
    """Run a command, and return its output on one line."""
    done = run_clusterctl("--config", cluster.config_path, *arguments, merges_output=True)
    assert done.returncode == status, done.stdout
    return " ".join(done.stdout.split())


def test_a_removal_announces_the_standby(tmp_path: Path) -> None:
    """It is shown as a standby everywhere, and its disk has the state for a restore."""
    with Cluster(tmp_path, masters=3, workers=0) as cluster:
        cluster.start()
        removed = cluster.wait_leader()
        client = cluster.client([each for each in cluster.master_ids if each != removed])
        wait_until(lambda: client.status().cluster_version >= 3, "the cluster version is raised")
        wait_until(lambda: client.status().master_failures_survived == 1, "all three vote")
        said = clusterctl(cluster, "masters", "remove", removed)

        wait_until(lambda: {each.role for each in client.status().masters} == {"leader", "standby"}, "it is demoted")
        by_role = {each.role: each for each in client.status().masters}
        leader, standby = by_role["leader"], by_role["standby"]
        assert f"Only {leader.id} votes now, and {standby.id} is a standby" in said
        assert f"{standby.id} (standby)" in clusterctl(cluster, "events")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{standby.http_address}/health") as response:
            assert json.load(response)["role"] == "standby"

        cluster.kill(leader.id)
        cluster.kill(standby.id)
        clusterctl(cluster, "backup", "create", tmp_path / "backup", "--from", cluster.data_directory / standby.id)
        clusterctl(cluster, "restore", "masters", tmp_path / "backup", "--all", "--into", tmp_path / "restored")


def test_status_explains_that_the_only_master_has_lost_its_data(tmp_path: Path) -> None:
    """The workers exit without being registered, the status says why, and its remedy ends the problem."""
    with Cluster(tmp_path, masters=1, workers=2) as cluster:
        cluster.start()
        old_id = cluster.wait_ready().cluster_id
        clusterctl(cluster, "backup", "create", tmp_path / "backup", "--masters-only")
        cluster.kill("m1")
        shutil.rmtree(cluster.data_directory / "m1")
        cluster.start(["m1"])
        wait_until(lambda: all(cluster.process(each).exit_status == 1 for each in cluster.worker_ids), "they exit")
        assert "run `clusterctl restore masters`" in cluster.process("w1").last_log_line()

        status = cluster.client().status()
        assert not status.nodes_by_state
        assert status.critical_problems
        cause = f"refused w1, w2, whose data belongs to cluster {old_id}, because the masters are cluster "
        assert status.problems[0].startswith(cause + status.cluster_id)
        assert "clusterctl restore masters" in status.problems[0]

        cluster.kill("m1")
        shutil.rmtree(cluster.data_directory / "m1")
        restored = json.loads(clusterctl(cluster, "restore", "masters", tmp_path / "backup", "--all", "-o", "json"))
        cluster.start(["m1"])
        for worker_id in cluster.worker_ids:
            restart_with(cluster, worker_id, "--accept-cluster", restored["cluster_id"])
        assert old_id not in " ".join(cluster.wait_ready().problems)


def test_status_explains_that_the_only_masters_disk_is_full(tmp_path: Path) -> None:
    """Once there is space, the advice is to start it."""
    directory = tmp_path / "data" / "m1"
    with small_disk(directory), Cluster(tmp_path, masters=1, workers=0) as cluster:
        cluster.start()
        cluster.wait_leader()
        ballast = fill(directory)
        client = cluster.client(timeout_s=1.0)

        def write_until_exit() -> bool:
            with suppress(CoordinatorError):
                for replicas in (1, 2) * 20:
                    client.change_settings(replicas=replicas)
            return cluster.process("m1").process_id is None

        wait_until(write_until_exit, "the master exits")
        said = clusterctl(cluster, "--timeout", "1", "status", status=3)
        assert f"the disk of {directory} is full" in said
        ballast.unlink()
        assert "start the masters (if one has exited" in clusterctl(cluster, "--timeout", "1", "status", status=3)
