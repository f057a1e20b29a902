"""Replacing a real master that lost its disk, in clusters of three and five. It does not vote until it is replaced."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.cli import main as cli_main
from coordinator.common.config.loader import render
from coordinator.common.model.errors import IndefiniteError, NoLeader, Refused
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


@contextmanager
def running(directory: Path, masters: int = 3) -> Iterator[LocalCluster]:
    """Start the masters and wait for a leader."""
    with Cluster(directory, masters=masters, workers=0) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def lose_disk(cluster: LocalCluster, master_id: str) -> Path:
    """Kill a master, move its data directory away, and return the directory's new path."""
    cluster.kill(master_id)
    kept = cluster.directory / f"kept-{master_id}"
    shutil.move(cluster.directory / "data" / master_id, kept)
    return kept


def master(cluster: LocalCluster, master_id: str) -> records.Master:
    """Return a master's entry in the master list."""
    return next(one for one in cluster.client().masters.list().masters if one.id == master_id)


def follower_of(cluster: LocalCluster) -> str:
    """Return the id of a follower."""
    leader = cluster.wait_leader()
    return next(master_id for master_id in cluster.master_ids if master_id != leader)


def test_a_lost_disk_is_replaced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A master with an empty disk is a learner and counts for a quorum only once replaced. Its old disk is refused."""
    with running(tmp_path) as cluster:
        config = str(cluster.config_path)
        client = cluster.client()
        client.change_settings(replicas=3)
        lost = follower_of(cluster)
        assert cli_main.run(["--config", config, "masters", "replace", lost]) == 1
        assert "already a voter, so there is nothing to replace" in " ".join(capsys.readouterr().err.split())
        kept = lose_disk(cluster, lost)
        assert cli_main.run(["--config", config, "--timeout", "3", "masters", "replace", lost]) == 1
        assert "is not connected to the leader" in " ".join(capsys.readouterr().err.split())
        cluster.start([lost])
        wait_until(lambda: master(cluster, lost).role == "learner", "it is a learner")

        leader = cluster.wait_leader()
        other = next(one for one in cluster.master_ids if one not in (leader, lost))
        cluster.kill(other)
        with pytest.raises((NoLeader, IndefiniteError)):
            cluster.client([leader], timeout_s=4.0).change_settings(replicas=2, request_id="no majority")
        cluster.start([other])
        cluster.wait_leader()

        assert cli_main.run(["--config", config, "masters", "replace", lost]) == 0
        assert f"{lost} promoted to voter" in capsys.readouterr().out
        assert cli_main.run(["--config", config, "masters", "replace", lost]) == 0
        assert master(cluster, lost).role in ("follower", "leader")
        cluster.kill(other)
        cluster.wait_leader()
        assert cluster.client().change_settings(replicas=1).settings.replicas == 1
        cluster.start([other])
        wait_until(lambda: not any(one.problem for one in client.masters.list().masters), "all answer")

        cluster.kill(lost)
        shutil.rmtree(cluster.directory / "data" / lost)
        shutil.move(kept, cluster.directory / "data" / lost)
        cluster.start([lost])
        logs = [cluster.process(one).log for one in cluster.master_ids if one != lost]
        wait_until(
            lambda: any("was replaced by" in log.read_text() for log in logs) or cluster.process(lost).exit_status == 1,
            "the replaced disk is refused",
        )
        assert cluster.client().status().settings.replicas == 1


def test_a_master_moves_to_another_address(tmp_path: Path) -> None:
    """It is removed and added. The others connect to the new address, even after a restart without a leader."""
    with running(tmp_path) as cluster:
        lost = follower_of(cluster)
        lose_disk(cluster, lost)
        moved = f"127.0.0.1:{free_ports(1)[0]}"
        masters = tuple(replace(one, peer_address=moved) if one.id == lost else one for one in cluster.config.masters)
        elsewhere = tmp_path / "elsewhere.toml"
        elsewhere.write_text(render(replace(cluster.config, masters=masters, masters_changed=True)))
        for command in (f"masters remove {lost}", f"certs issue --role master --id {lost}", f"masters add {lost}"):
            assert cli_main.run(["--config", str(elsewhere), *command.split()]) == 0
        cluster.process(lost).config = elsewhere
        cluster.start([lost])
        wait_until(lambda: all(master(cluster, one.id).role in ("leader", "follower") for one in masters), "all vote")
        cluster.stop()
        others = [one for one in cluster.master_ids if one != lost]
        cluster.start([lost, max(others)])
        cluster.wait_leader()
        cluster.start([min(others)])
        wait_until(lambda: set(master(cluster, lost).connected_peers) == set(others), "all are connected")


def test_no_leader_is_elected_after_losing_a_majority_of_disks(tmp_path: Path) -> None:
    """If two of three masters restart with empty disks, they stay learners and the third one's state is preserved."""
    with running(tmp_path) as cluster:
        cluster.client().change_settings(replicas=3)
        stays = cluster.wait_leader()
        lost = [one for one in cluster.master_ids if one != stays]
        for one in lost:
            lose_disk(cluster, one)
        cluster.start(lost)
        roles = {"learner"}
        wait_until(
            lambda: {one.role for one in cluster.client().masters.list().masters if one.id in lost} == roles,
            "both are learners",
        )
        with pytest.raises((NoLeader, IndefiniteError)):
            cluster.client(timeout_s=3.0).change_settings(replicas=1, request_id="no majority")
        assert cluster.client([stays]).status(stale=True).settings.replicas == 3
        with pytest.raises((NoLeader, IndefiniteError, Refused)):
            cluster.client(timeout_s=3.0).masters.replace(lost[0])


def test_five_masters_tolerate_two_failures(tmp_path: Path) -> None:
    """Five masters survive two failures. After one returns empty and is replaced, a third master may fail."""
    with running(tmp_path, masters=5) as cluster:
        cluster.client().change_settings(replicas=3)
        leader = cluster.wait_leader()
        first, second, third, _ = (one for one in cluster.master_ids if one != leader)
        lose_disk(cluster, first)
        cluster.kill(leader)
        cluster.wait_leader(other_than=leader)
        assert cluster.client().change_settings(cron_paused=True).settings.replicas == 3
        cluster.start([first])
        wait_until(lambda: cluster.client().masters.replace(first).disk_id, "it is replaced")
        cluster.kill(second)
        cluster.wait_leader()
        assert cluster.client().masters.transfer(third).leader_id == third
        assert cluster.client().change_settings(cron_paused=False).settings.replicas == 3
        cluster.start([leader, second])
        wait_until(lambda: not any(one.problem for one in cluster.client().masters.list().masters), "all five answer")
