"""Freeze a data directory, a backup and an export of this code: `python -m tests.support.frozen.make`."""

from __future__ import annotations

import gzip
import json
import shutil
import sys
import tarfile
import tempfile
from datetime import timedelta
from pathlib import Path

import coordinator
from coordinator.client import ClusterClient
from tests.support.access import clusterctl
from tests.support.app_cluster import start_all
from tests.support.backups import backup_bytes
from tests.support.frozen.cluster import FROZEN, PHOTO, WRITTEN_AT, shop_cluster
from tests.support.servers.scripted_model import scripted_model
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT


def fill(client: ClusterClient) -> dict[str, str]:
    """Give ann data of each kind, and return the ids of her tasks by their purpose."""
    client.state.put("ann", "name", b"Ann")
    client.blobs.put("ann", "photo", PHOTO)
    client.secrets.set("motto", "not a secret", user="ann")
    client.schedules.create("daily", "remind", {"topic": "daily"}, user="ann", cron="0 9 * * *")
    client.schedules.create("once", "remind", {"topic": "once"}, user="ann", at=WRITTEN_AT + timedelta(hours=1))
    client.schedules.create("paused", "remind", {"topic": "paused"}, user="ann", every_s=1_800, paused=True)
    greeting = client.threads.post("chat", "hi", user="ann", thread="trip")
    greeting.result(WAIT_S)
    tasks = {
        "greeting": greeting,
        "booking": client.threads.post("chat", "book it", user="ann", thread="trip"),
        "order": client.tasks.submit("order", user="ann", idempotency_key="order-1"),
        "delivery": client.tasks.submit("deliver", user="ann"),
        "delayed": client.tasks.submit("remind", {"topic": "delayed"}, user="ann", delay_s=3_600),
    }

    def waiting() -> set[str]:
        found = [client.tasks.handle(each.id).get() for each in client.tasks.list(user="ann").tasks]
        return {task.name for task in found if task.state == "waiting" and task.wait}

    wait_until(lambda: waiting() >= {"chat", "order", "deliver", "pack"}, "the tasks wait")
    return {purpose: task.id for purpose, task in tasks.items()}


def write(scratch: Path) -> None:
    """Write the files to `scratch`/output."""
    output = scratch / "output"
    output.mkdir()
    with scripted_model() as model, shop_cluster(scratch, model, release="old", now=WRITTEN_AT) as cluster:
        start_all(cluster)
        client = cluster.client()
        task_ids = fill(client)
        (output / "tasks.json").write_text(json.dumps(task_ids, indent=2) + "\n")
        client.users.export("ann", output / "ann.export")
        clusterctl(cluster, f"backup create {output / 'state.backup'}")
    # The daemons were killed, so their logs still have entries to recover.
    with tarfile.open(output / "data.tar.gz", "w:gz") as archive:
        archive.add(scratch / "data", "data", filter=_without_owner)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def check_publishable(path: Path, scratch: Path) -> None:
    """Exit if a file has a private key or one of this machine's paths."""
    content = backup_bytes(path) if path.suffix == ".backup" else path.read_bytes()
    if path.suffix in (".gz", ".export"):
        content = gzip.decompress(content)
    for private in ("PRIVATE KEY", str(scratch), str(ROOT), sys.prefix):
        if private.encode() in content:
            sys.exit(f"{path.name} contains {private!r}; leave out what stores it")


def main() -> None:
    """Write the files, check them, and keep them under this code's version."""
    target = FROZEN / coordinator.__version__
    if target.exists():
        sys.exit(f"{target} exists; delete it first, but only if that release is not published yet")
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name).resolve()
        write(scratch)
        for path in (scratch / "output").iterdir():
            check_publishable(path, scratch)
            path.chmod(0o644)
        shutil.copytree(scratch / "output", target)


if __name__ == "__main__":
    main()
