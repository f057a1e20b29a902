"""Backup of a live cluster, restore into a new cluster that rejects the old members, and leadership transfer."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from coordinator.cli import main as cli_main
from coordinator.cli.backup.file import read_backup
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig, PlacementSettings
from coordinator.common.model.errors import InvalidRequest, Refused
from coordinator.core.machine.backup import INDEX_LEAP, Backup
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.features.cron.machine.tables import JOBS
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, restart_with
from tests.support.waiting import WAIT_S, wait_until

SHARDS = PlacementSettings().shards


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Start three masters and wait for a leader. The one worker is not started."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, replicas=1))

    with Cluster(tmp_path / "cluster", masters=3, workers=1, change=change) as running:
        running.start(running.master_ids)
        running.wait_leader()
        yield running


def shards_of(client: ClusterClient) -> list[tuple[int, int, str, list[str]]]:
    """Return the range, primary and in-sync set of every shard."""
    return [(shard.lo, shard.hi, shard.primary, list(shard.in_sync)) for shard in client.shards.list().shards]


class Splitter(threading.Thread):
    """Splits one shard after another until stopped, and counts the splits in `acknowledged`."""

    def __init__(self, client: ClusterClient) -> None:
        super().__init__(name="splitter")
        self._client = client
        self._stop_asked = threading.Event()
        self.acknowledged = 0
        self.some_done = threading.Event()

    def run(self) -> None:
        while not self._stop_asked.is_set():
            self._client.shards.split(self.acknowledged + 1)
            self.acknowledged += 1
            if self.acknowledged >= 5:
                self.some_done.set()

    def finish(self) -> None:
        """Stop splitting and wait until the last split is acknowledged."""
        self._stop_asked.set()
        self.join()


def check_goes_on_from(backup: Backup, client: ClusterClient, new_id: str) -> None:
    """Check that the restored cluster has the backup's contents and continues at a higher log index."""
    status = client.status()
    assert status.cluster_id == new_id
    assert status.index >= backup.header.index + INDEX_LEAP
    assert [(shard[0], shard[1] or 1 << 64) for shard in shards_of(client)] == sorted(
        (shard.lo, shard.hi) for shard in backup.state.shards.values()
    )
    assert {view.node.id for view in client.nodes.list().nodes} == {"w1"}
    assert len(client.cron.list().jobs) == len(JOBS.of(backup.state))
    event_log = [record.message for _, record in sorted(backup.state.events.items())]
    assert [event.message for event in client.events(from_sequence=1)][: len(event_log)] == event_log


def check_old_master_is_refused(cluster: LocalCluster, old: Path, old_id: str) -> None:
    """Start m3 from its old disk. Check that it is rejected and logged, and that the other two keep serving."""
    new = cluster.directory / "new-m3"
    cluster.kill("m3")
    shutil.move(cluster.directory / "data" / "m3", new)
    shutil.copytree(old, cluster.directory / "data" / "m3")
    cluster.start(["m3"])
    refusals = [cluster.process(master_id).log for master_id in cluster.master_ids]
    wait_until(
        lambda: any(f"disk belongs to cluster id {old_id}" in log.read_text() for log in refusals[:2]),
        "the old master is named in the log of the one that it dials",
    )
    client = cluster.client(["m1", "m2"])
    stats = wait_until(
        lambda: next((one for one in client.masters.list().masters if one.id == "m3" and one.problem), None),
        "the list of masters says what is wrong with m3",
    )
    assert list(stats.connected_peers) == []
    assert client.change_settings(cron_paused=True).settings.cron_paused
    cluster.kill("m3")
    shutil.rmtree(cluster.directory / "data" / "m3")
    shutil.move(new, cluster.directory / "data" / "m3")
    cluster.start(["m3"])


def check_disks_have_everything(cluster: LocalCluster, directory: Path, splits: int) -> None:
    """Back up each killed master's disk, and check that the most advanced backup has every acknowledged split."""
    found = []
    for master_id in cluster.master_ids:
        file = directory / f"{master_id}.backup"
        assert cli_main.run(["backup", "create", str(file), "--from", str(cluster.directory / "data" / master_id)]) == 0
        found.append(read_backup(file).masters)
    furthest = max(found, key=lambda backup: (backup.header.term, backup.header.index))
    assert len(furthest.state.shards) - SHARDS >= splits


def check_worker_has_to_accept(cluster: LocalCluster, new_id: str, split_later: list[int]) -> None:
    """Check that the worker exits until it is started once with --accept-cluster, and then serves its shards again."""
    cluster.start(["w1"])
    wait_until(lambda: cluster.process("w1").exit_status == 1, "the worker refuses the new cluster")
    assert "--accept-cluster" in cluster.process("w1").last_log_line()
    restart_with(cluster, "w1", "--accept-cluster", new_id)
    wait_until(
        lambda: [view.node.state for view in cluster.client().nodes.list().nodes] == ["active"],
        "the worker is active in the new cluster",
    )
    client = cluster.client()
    # For shards that were split after the backup, the worker has only the halves.
    for shard_id in split_later:
        wait_until(
            partial(client.shards.recover, shard_id, node_id="w1", accept_data_loss=True),
            f"shard {shard_id} is recovered",
        )
    cluster.wait_ready()
    assert {shard[2] for shard in shards_of(cluster.client())} == {"w1"}
    restart_with(cluster, "w1")
    cluster.wait_ready()


@pytest.mark.full
def test_backup_while_writes_run_and_restore_into_a_new_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    """A backup under load has every write acknowledged before it, and a new cluster resumes from exactly that state.

    A master that returns with its old disk is rejected and logged. The worker is rejected until it is told to accept
    the new cluster, and then serves its shards again. A follower of events fails, and one of the map gets the new map.
    """
    config, file = str(cluster.config_path), tmp_path / "state.backup"
    cluster.start(["w1"])
    cluster.wait_ready()
    splitter = Splitter(cluster.client())
    splitter.start()
    assert splitter.some_done.wait(WAIT_S)
    before = splitter.acknowledged
    assert cli_main.run(["--config", config, "backup", "create", str(file)]) == 0
    after = splitter.acknowledged + 1
    splitter.finish()
    backup = read_backup(file).masters
    assert before <= len(backup.state.shards) - SHARDS <= after
    old_id = cluster.client().status().cluster_id
    assert backup.header.cluster_id == old_id
    follower = cluster.client(timeout_s=WAIT_S)
    events = follower.events(follow=True, latest=1)
    next(events)
    maps = follower.shards.watch()
    assert next(maps).cluster_id == old_id

    for daemon_id in ("w1", *cluster.master_ids):
        cluster.kill(daemon_id)
    check_disks_have_everything(cluster, tmp_path, splitter.acknowledged)
    for master_id in cluster.master_ids:
        shutil.move(cluster.directory / "data" / master_id, tmp_path / "old" / master_id)
    assert cli_main.run(["restore", "masters", str(file), "--config", config, "--all"]) == 0
    cluster.start(cluster.master_ids)
    cluster.wait_leader()
    new_id = DiskIdentity(cluster.directory / "data" / "m1").cluster_id
    assert new_id != old_id
    with pytest.raises(Refused, match="restored"):
        list(events)
    with closing(maps):
        assert next(each for each in maps if each.cluster_id != old_id).cluster_id == new_id
    check_goes_on_from(backup, cluster.client(), new_id)
    check_old_master_is_refused(cluster, tmp_path / "old" / "m3", old_id)
    check_worker_has_to_accept(cluster, new_id, [id for id in backup.state.shards if id <= splitter.acknowledged])


def test_leadership_transfers_to_the_named_master(
    shared_cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """`masters transfer` works through every master, with or without a target, and is idempotent."""
    config = str(shared_cluster.config_path)
    leader = shared_cluster.wait_leader()
    target = next(master_id for master_id in shared_cluster.master_ids if master_id != leader)
    assert cli_main.run(["--config", config, "masters", "transfer", target]) == 0
    assert capsys.readouterr().out.startswith(f"{target} leads in term ")
    for master_id in shared_cluster.master_ids:
        # The target already leads, so repeating the request through any master changes nothing.
        assert shared_cluster.client([master_id]).masters.transfer(target).leader_id == target
    third = next(master_id for master_id in shared_cluster.master_ids if master_id not in (leader, target))
    assert shared_cluster.client([third]).masters.transfer(third).leader_id == third
    assert shared_cluster.client([leader]).masters.transfer(leader_id=third).leader_id != third
    assert shared_cluster.client().masters.transfer(leader_id=third).leader_id != third
    assert cli_main.run(["--config", config, "masters", "transfer", "m9"]) == 1
    assert "unknown master 'm9'" in capsys.readouterr().err
    with pytest.raises(InvalidRequest, match="use one of m1, m2, m3"):
        shared_cluster.client().masters.transfer("m9")


@pytest.mark.full
def test_leadership_transfer_under_load_fails_no_write(cluster: LocalCluster) -> None:
    """Three transfers succeed while a client writes continuously, and no write fails."""
    splitter = Splitter(cluster.client())
    splitter.start()
    client = cluster.client()
    for _ in range(3):
        leader = client.status().leader_id
        assert client.masters.transfer().leader_id != leader
        wait_until(lambda leader=leader: client.status().leader_id != leader, "another one leads")  # type: ignore[misc]
    splitter.finish()
    assert len(client.shards.list().shards) == SHARDS + splitter.acknowledged
