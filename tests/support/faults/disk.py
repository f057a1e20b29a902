"""Disk faults for real masters: flipped bits, truncated files, and full or wiped disks.

A master with a corrupted log either reports it and exits, or starts because the corruption looks like a torn write
after its latest mark (journal.py, rule 6). Tests therefore corrupt a log only after the other masters have everything
that it acknowledged.
"""

from __future__ import annotations

import random
import shutil
from pathlib import Path

from coordinator.client import ClusterClient
from coordinator.core.raft.storage.files import ADVICE
from coordinator.local.local_cluster import LocalCluster
from tests.support.faults.small_disk import fill
from tests.support.waiting import wait_until


def wait_end(cluster: LocalCluster, master_id: str) -> str:
    """Wait until a master exits with status 1, and return its one-line error message."""
    process = cluster.process(master_id)
    wait_until(lambda: process.process_id is None, f"{master_id} ends")
    assert process.exit_status == 1
    latest = process.log.read_text().rpartition("begins to run\n")[2]
    said = [line for line in latest.splitlines() if line.startswith("coordinator: ")]
    assert "Traceback" not in latest
    assert len(said) == 1, latest
    return said[0]


def start(cluster: LocalCluster, master_id: str) -> None:
    """Start a master, marking the start of this run in its log file."""
    with cluster.process(master_id).log.open("a") as log:
        log.write("begins to run\n")
    cluster.start([master_id])


def flip(path: Path, place: int) -> None:
    """Flip one bit of the byte at offset `place`."""
    content = bytearray(path.read_bytes())
    content[place] ^= 1
    path.write_bytes(bytes(content))


def corrupt_a_log(directory: Path, rng: random.Random) -> str:
    """Flip a random bit in any log segment, or truncate the last one at a random offset. Return a description."""
    segments = sorted(directory.glob("journal-*.log"))
    is_cut = rng.random() < 0.5
    path = segments[-1] if is_cut else rng.choice(segments)
    place = rng.randrange(path.stat().st_size)
    if is_cut:
        path.write_bytes(path.read_bytes()[:place])
    else:
        flip(path, place)
    return f"{path.name} {'cut' if is_cut else 'flipped'} at {place}"


def follows(client: ClusterClient, master_id: str) -> bool:
    """Return whether a master is a voter and has applied nearly everything known to be committed."""
    masters = client.masters.list().masters
    one = next(master for master in masters if master.id == master_id)
    committed = max(master.commit_index for master in masters)
    # Allow some lag: clients keep writing, and the masters are queried one at a time.
    return one.role in ("follower", "leader") and committed - one.applied_index < 50


def start_corrupted(cluster: LocalCluster, master_id: str) -> str:
    """Start a master on a corrupted log. If it refuses, follow the error's advice. Return the error, or ""."""
    process, client = cluster.process(master_id), cluster.client()
    start(cluster, master_id)
    said = ""
    wait_until(lambda: process.process_id is None or follows(client, master_id), "it starts or ends")
    if process.process_id is None:
        said = wait_end(cluster, master_id)
        assert "journal-" in said, said
        assert "offset " in said, said
        assert ADVICE in said, said
        empty(cluster.directory / "data" / master_id)
        start(cluster, master_id)
        wait_until(lambda: client.masters.replace(master_id).disk_id, "it is replaced")
    wait_until(lambda: follows(client, master_id), f"{master_id} has caught up")
    return said


def empty(directory: Path) -> None:
    """Remove a directory's contents but not the directory, which may be a mount point."""
    for path in directory.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def fill_until_it_ends(cluster: LocalCluster, master_id: str) -> str:
    """Fill a master's disk until it exits, then free the space and restart it. Return its error message."""
    directory = cluster.directory / "data" / master_id
    with cluster.process(master_id).log.open("a") as log:
        log.write("begins to run\n")
    ballast = fill(directory)
    try:
        said = wait_end(cluster, master_id)
        assert str(directory) in said, said
        assert "No space left on device" in said, said
    finally:
        ballast.unlink()
    start(cluster, master_id)
    client = cluster.client()
    wait_until(lambda: follows(client, master_id), f"{master_id} has caught up")
    return said
