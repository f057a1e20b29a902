"""A real master with a corrupt or full disk exits with status 1 and a clear error. The others continue without loss."""

from __future__ import annotations

import shutil
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.core.raft.storage.files import ADVICE
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.chaos import job
from tests.support.faults.disk import flip, start, wait_end
from tests.support.faults.small_disk import fill, small_disk
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

SNAPSHOT_ENTRIES = 100


def with_snapshots(config: ClusterConfig) -> ClusterConfig:
    """Take snapshots frequently."""
    return replace(config, raft=replace(config.raft, snapshot_entries=SNAPSHOT_ENTRIES))


def write(cluster: LocalCluster, count: int = 1) -> list[str]:
    """Create `count` jobs and return their ids once they are acknowledged."""
    made = [f"job-{uuid.uuid4().hex}" for _ in range(count)]
    client = cluster.client()
    for job_id in made:
        client.cron.apply([job(job_id, "x" * 500)])
    return made


def holds(cluster: LocalCluster, master_id: str, wanted: list[str]) -> bool:
    """Return whether this master's local state has all the wanted jobs."""
    shown = cluster.client([master_id]).cron.list(stale=True).jobs
    return set(wanted) <= {view.job.spec.id for view in shown}


def log_of(directory: Path) -> Path:
    """Return the last log segment."""
    return max(directory.glob("journal-*.log"))


DAMAGES: dict[str, tuple[Callable[[Path], object], str]] = {
    "the vote": (lambda directory: flip(directory / "vote.json", 20), "vote.json, offset 0"),
    "the snapshot": (lambda directory: flip(directory / "snapshot", 200), "snapshot, offset 20"),
    "the log": (lambda directory: flip(log_of(directory), 60), "checksum mismatch"),
    "the log's end is gone": (
        lambda directory: log_of(directory).write_bytes(log_of(directory).read_bytes()[:-1]),
        "it was durable up to entry",
    ),
}


def may_start(cluster: LocalCluster, what: str, made: list[str]) -> bool:
    """Return whether m3 recovered despite a corrupt snapshot. The log or an older snapshot may cover its contents."""
    if what != "the snapshot":
        return False
    process = cluster.process("m3")
    return (
        wait_until(
            lambda: "ended" if process.process_id is None else "whole" if holds(cluster, "m3", made) else "", what
        )
        == "whole"
    )


def test_corrupt_master_refuses_to_start_and_the_others_continue(tmp_path: Path) -> None:
    """Corruption after a clean stop is reported with the file, the offset and advice. A torn write is repaired."""
    with Cluster(tmp_path, masters=3, workers=0, change=with_snapshots) as cluster:
        cluster.start()
        cluster.wait_leader()
        made = write(cluster, SNAPSHOT_ENTRIES + 20)
        directory, sound = tmp_path / "data" / "m3", tmp_path / "sound"
        wait_until(lambda: holds(cluster, "m3", made) and (directory / "snapshot").exists(), "a snapshot")
        assert cluster.stop(["m3"]) == []
        shutil.copytree(directory, sound)
        for what, (corruption, words) in DAMAGES.items():
            corruption(directory)
            start(cluster, "m3")
            if not may_start(cluster, what, made):
                said = wait_end(cluster, "m3")
                assert words in said, what
                assert str(directory) in said, what
                assert "offset " in said, what
                assert ADVICE in said, what
                assert "`clusterctl masters replace`" in said, what
                assert "`clusterctl restore masters`" in said, what
            made += write(cluster)
            cluster.kill("m3")
            shutil.rmtree(directory)
            shutil.copytree(sound, directory)
        # The log's only segment still has every entry in the snapshot, so deleting the snapshot loses nothing.
        (directory / "snapshot").unlink()
        start(cluster, "m3")
        wait_until(lambda: holds(cluster, "m3", made), "m3 has caught up")
        cluster.kill("m3")
        # Simulate a power failure in the middle of an unacknowledged record.
        with log_of(directory).open("ab") as log:
            log.write(b"half a record")
        start(cluster, "m3")
        made += write(cluster)
        wait_until(lambda: holds(cluster, "m3", made), "m3 has caught up")
        assert "dropped a torn record" in cluster.process("m3").log.read_text()


def test_a_full_disk_stops_one_master_and_loses_nothing(tmp_path: Path) -> None:
    """A leader or follower with a full disk exits with an error, is reported, and catches up once there is space."""
    with ExitStack() as disks:
        for master_id in ("m1", "m2", "m3"):
            disks.enter_context(small_disk(tmp_path / "data" / master_id))
        cluster = disks.enter_context(Cluster(tmp_path, masters=3, workers=0))
        cluster.start()
        leader = cluster.wait_leader()
        made = write(cluster, 20)
        for is_leader in (True, False):
            leader = cluster.wait_leader()
            full = leader if is_leader else next(one for one in cluster.master_ids if one != leader)
            directory = tmp_path / "data" / full
            ballast = fill(directory)
            while cluster.process(full).process_id is not None:
                made += write(cluster, 10)
                assert len(made) < 1_000, f"{full} does not notice that its disk is full"
            said = wait_end(cluster, full)
            assert str(directory) in said
            assert "No space left on device" in said
            assert "free up space" in said
            with_one_away = [one for one in cluster.master_ids if one != full]
            made += write(cluster, 5)
            wait_until(lambda: all(holds(cluster, one, made) for one in with_one_away), "the others have all")  # noqa: B023
            status = cluster.client().status()
            assert "clean stop" not in str(status.progress)
            assert any(f"master {full} at" in problem for problem in status.problems[: status.critical_problems])
            start(cluster, full)
            wait_until(
                lambda: cluster.process(full).process_id is None or holds(cluster, full, made[:1]),  # noqa: B023
                f"{full} starts or says why not",
            )
            cluster.kill(full)
            ballast.unlink()
            start(cluster, full)
            wait_until(lambda: holds(cluster, full, made), f"{full} has caught up")  # noqa: B023
