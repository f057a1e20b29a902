"""Cut links and stall a disk on six network hosts, while users chat. Run these with `-s` to see the delays."""

from __future__ import annotations

import subprocess
import time
import urllib.error
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.faults.hosts import MASTERS, cut, loaded_cluster, run_on_hosts
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.hosts import OPERATOR

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(8 * WAIT_S)]

STALL_S = 10.0
"""Long enough for the repairs that begin meanwhile to stall too."""


def cut_links(directory: Path) -> None:
    def health_status(host: int) -> int:
        try:
            load.request(host, "/health")
        except urllib.error.HTTPError as error:
            return error.code
        return 200

    with loaded_cluster(directory) as load:
        epochs = [each.epoch for each in load.client.shards.list().shards]
        with load.fault("one cut link", cut((4, 5), (5, 4))):
            wait_until(lambda: load.has_problem("only through another worker"), "a warning")
        with load.fault("a link that is cut one way", cut((5, 4))):
            pass
        assert [each.epoch for each in load.client.shards.list().shards] == epochs
        with load.fault("a worker without peers", cut((4, 5), (4, 6), (5, 4), (6, 4))):
            wait_until(lambda: load.has_problem("w4 is cut off from w5, w6"), "a warning")
            assert all(set(each.in_sync) == {"w5", "w6"} for each in load.client.shards.list().shards)
            wait_until(lambda: health_status(4) == 503, "its gateway has heard of it")
        with load.fault("a silent machine", cut(*((4, each) for each in (*MASTERS, 5, 6, OPERATOR)))):
            pass


def test_users_are_served_while_links_are_cut(tmp_path: Path) -> None:
    """No request fails and no turn is lost or doubled."""
    run_on_hosts(cut_links, tmp_path / "cluster")


@contextmanager
def frozen(disk: Path) -> Iterator[None]:
    subprocess.run(["fsfreeze", "--freeze", disk], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)


def stall_disk(directory: Path, disk: Path, device: Path) -> None:
    with loaded_cluster(directory, disk=disk) as load:
        with load.fault("a disk that completes no sync", frozen(device)):
            wait_until(lambda: load.has_problem("w4 cannot write"), "a warning")
            time.sleep(STALL_S)
        with load.fault("a file system that blocks every write", frozen(disk)):
            time.sleep(STALL_S)
        assert max(load.latencies_s) < WAIT_S / 6, "a client would have given up"


@contextmanager
def loop_disk(directory: Path) -> Iterator[Path]:
    """Mount a disk whose image is in `directory`."""
    image, disk = directory / "image", directory / "disk"
    script = f"truncate -s 4G {image}; mkfs.ext4 -q {image}; mkdir {disk}; mount -o loop {image} {disk}"
    if subprocess.call(script, shell=True):
        pytest.skip("needs to mount a loop device")
    try:
        yield disk
    finally:  # A process that writes to a frozen disk cannot even be killed.
        subprocess.run(f"fsfreeze --unfreeze {disk}; umount --lazy {disk}", shell=True, capture_output=True, check=True)


def test_users_are_served_while_a_disk_is_stalled(tmp_path: Path) -> None:
    """The worker loses its replicas without a failed request, and gets them back."""
    with loop_disk(tmp_path) as device, loop_disk(device) as disk:
        try:
            run_on_hosts(stall_disk, tmp_path / "cluster", disk, device)
        finally:  # Before the disk on it is unmounted.
            subprocess.run(["fsfreeze", "--unfreeze", device], capture_output=True, check=False)
