"""Back up and restore user state with real daemons."""

from __future__ import annotations

import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

import pyrage
import pytest

from coordinator.api.v1 import state_pb2
from coordinator.cli import main as cli_main
from coordinator.cli.backup.create import back_up_cluster
from coordinator.cli.backup.file import UserReader, read_backup
from coordinator.cli.backup.load import load_user_state
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import key_hash
from coordinator.common.model.errors import CoordinatorError, Refused
from coordinator.common.rpc.state.types import Put, Write, Written
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, restart_with, unique_name
from tests.support.waiting import WAIT_S, wait_until

Contents = dict[str, dict[str, bytes]]
USERS = sorted((f"user{number}" for number in range(40)), key=key_hash)
CONTENTS: Contents = {user: {"name": user.encode(), "empty": b""} for user in USERS}


def make_cluster(directory: Path, workers: int, replicas: int = 2) -> LocalCluster:
    """Configure one master and four shards."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, shards=4, replicas=replicas))

    return Cluster(directory, masters=1, workers=workers, change=change)


def start_with_users(cluster: LocalCluster) -> ClusterClient:
    """Start the cluster and write CONTENTS."""
    cluster.start()
    cluster.wait_ready()
    client = cluster.client(timeout_s=WAIT_S)
    writes = [Write(user, [Put(*item) for item in items.items()]) for user, items in CONTENTS.items()]
    assert all(isinstance(result, Written) for result in client.state.execute(writes))
    return client


def clusterctl(cluster: LocalCluster, *arguments: object) -> int:
    """Run a command and return its exit status."""
    return cli_main.run(["--config", str(cluster.config_path), *map(str, arguments)])


def contents(client: ClusterClient) -> Contents:
    """Read all user state."""
    return {user: {entry.key: entry.value for entry in client.state.scan(user)} for user in client.state.users()}


@pytest.mark.smoke("backups")
def test_restore_into_a_cluster_with_more_workers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An encrypted backup of two workers restores onto three. An interrupted load keeps shards closed and resumes."""
    file, truncated, key = tmp_path / "full", tmp_path / "truncated", tmp_path / "key"
    key.write_text(str(identity := pyrage.x25519.Identity.generate()))
    with make_cluster(tmp_path / "old", 2) as old:
        client = start_with_users(old)
        assert clusterctl(old, "backup", "create", file, "--recipient", identity.to_public()) == 0
        assert b"user1" not in file.read_bytes()
        assert "40 users, 80 keys" in capsys.readouterr().out
        assert file.stat().st_mode & 0o777 == 0o600
        lost_version = client.state.put(USERS[0], "name", b"after the backup").version
        assert clusterctl(old, "restore", "shards", file, "--identity", key, "--trust") == 1
        assert clusterctl(old, "backup", "create", tmp_path / "masters", "--masters-only") == 0
    truncated.write_bytes(file.read_bytes()[:-1])

    def interrupt(line: str) -> None:
        if "shard 3 of 4" in line:
            raise KeyboardInterrupt

    with make_cluster(tmp_path / "new", 3) as new:
        for unusable in ([truncated, "--identity", key, "--trust"], [file], [tmp_path / "masters"]):
            assert clusterctl(new, "restore", "masters", *unusable, "--all", "--user-state") == 1
        assert not (new.directory / "data").exists()
        assert clusterctl(new, "restore", "masters", file, "--identity", key, "--trust", "--all", "--user-state") == 0
        new.start()
        new.wait_leader()
        client, backup = new.client(timeout_s=WAIT_S), read_backup(file, identity_path=key)
        with pytest.raises(KeyboardInterrupt):
            load_user_state(client, backup, interrupt)
        last = max(client.shards.list().shards, key=lambda shard: shard.lo)
        page = state_pb2.UserItems(user=USERS[-1], items=[state_pb2.Item(key="name", value=b"partial")])
        client.internal.import_users(last, [page])
        for call in (client.state.get, partial(client.state.get, stale=True), client.state.delete):
            with pytest.raises(CoordinatorError, match="being restored"):
                call(USERS[-1], "name", timeout_s=1)
        with pytest.raises(Refused, match="being restored"):
            client.shards.split(last.id)
        assert any(str(last.id) in line and "restore shards" in line for line in client.status().problems)

        entry = client.state.get(USERS[0], "name")
        assert entry is not None
        assert entry.version > lost_version
        client.state.put(USERS[0], "name", b"new", expected_version=entry.version)
        assert clusterctl(new, "restore", "shards", truncated, "--identity", key, "--trust") == 1
        new.kill(last.primary)
        assert clusterctl(new, "restore", "shards", file, "--identity", key, "--trust") == 0
        expected = CONTENTS | {USERS[0]: {"name": b"new", "empty": b""}}
        assert contents(client) == expected
        with pytest.raises(Refused, match="not being restored"):
            client.internal.import_users(last, [page])
        shutil.rmtree(new.directory / "data" / last.primary)
        new.start()
        new.wait_ready()
        assert contents(client) == expected


@pytest.mark.full
def test_backup_is_consistent_during_writes_and_failover(tmp_path: Path) -> None:
    """A user that spans several batches is from one point in time, also if the primary dies during the export."""
    file, user = tmp_path / "full", USERS[0]
    with make_cluster(tmp_path / "cluster", 2) as cluster:
        client = start_with_users(cluster)
        for number in range(34):
            client.state.put(user, f"large{number}", bytes(1 << 20))
        primary = min(client.shards.list().shards, key=lambda shard: shard.lo).primary
        versions: list[int] = []

        def disturb(line: str) -> None:
            if len(versions) == 1:
                cluster.kill(primary)
            versions.append(client.state.write(user, [Put("a", b""), Put("z", b"")]).version)

        disturb("")
        backup = back_up_cluster(client, file, report=disturb)
        with closing(UserReader(backup)) as reader:
            pages = [page for batch in reader.batches(0, key_hash(user) + 1) for page in batch]
        saved = {item.key: item.version for page in pages for item in page.items}
        assert len(pages) > 1
        assert saved["a"] == saved["z"]
        assert (backup.users, backup.keys) == (40, 80 + 34 + 2)

        for worker in cluster.worker_ids:
            cluster.kill(worker)
        with pytest.raises(CoordinatorError, match="cannot export shard"):
            back_up_cluster(cluster.client(timeout_s=1), file)
        assert read_backup(file).id == backup.id


@pytest.mark.full
def test_restore_keeps_newer_data_on_a_surviving_worker(tmp_path: Path) -> None:
    """By default the worker's newer data is served. With --user-state it is set aside, not overwritten."""
    file = tmp_path / "full"
    with make_cluster(tmp_path / "cluster", 1, replicas=1) as cluster:
        client = start_with_users(cluster)
        assert clusterctl(cluster, "backup", "create", file) == 0
        client.state.put("newer", "key", b"written after the backup")

        def restore(*flags: str, commits: int = 0) -> str:
            cluster.stop()
            shutil.rmtree(cluster.directory / "data" / "m1")
            assert clusterctl(cluster, "restore", "masters", file, "--all", *flags) == 0
            cluster.start(["m1"])
            cluster.wait_leader()
            cluster_id = cluster.client().status().cluster_id
            admin = cluster.client()
            for number in range(commits):
                admin.change_settings(launches_kept=number + 1)
            restart_with(cluster, "w1", "--accept-cluster", cluster_id)
            return cluster_id

        restore(commits=50)  # The worker's generation is then ahead of the second restore's log.
        assert contents(cluster.client(timeout_s=WAIT_S)) == CONTENTS | {"newer": {"key": b"written after the backup"}}
        aside = cluster.directory / "data" / "w1" / "shards" / f"before-{restore('--user-state')}"
        assert clusterctl(cluster, "restore", "shards", file) == 0
        assert contents(cluster.client()) == CONTENTS
        assert any(b"written after the backup" in path.read_bytes() for path in aside.iterdir())


@pytest.mark.full
def test_recover_lost_shards_from_a_backup(tmp_path: Path) -> None:
    """Each lost shard gets its own key range back, also after a split, and only with a valid file and consent."""
    file, truncated = tmp_path / "full", tmp_path / "truncated"
    with make_cluster(tmp_path / "cluster", 2) as cluster:
        client = start_with_users(cluster)
        assert clusterctl(cluster, "backup", "create", file) == 0
        truncated.write_bytes(file.read_bytes()[:-1])
        client.shards.split(1)
        lost_version = client.state.put(USERS[0], "name", b"after the backup").version

        def recover(shard_id: int, path: Path, *flags: str) -> int:
            return clusterctl(cluster, "shards", "recover", shard_id, "--from-backup", path, *flags)

        assert recover(2, file, "--accept-data-loss") == 1, "a healthy shard must not be replaced"
        for worker in cluster.worker_ids:
            cluster.kill(worker)
            shutil.rmtree(cluster.directory / "data" / worker)
        cluster.start()
        wait_until(lambda: sum("is lost" in line for line in client.status().problems) == 5, "five lost shards")
        assert recover(2, file) == 1
        assert recover(2, truncated, "--accept-data-loss") == 1
        assert recover(2, file, "--dry-run") == 0
        assert any("shard 2 is lost" in line for line in client.status().problems)

        for shard in client.shards.list().shards:
            assert recover(shard.id, file, "--accept-data-loss") == 0
        cluster.wait_ready()
        assert contents(client) == CONTENTS
        assert all(entry.version > lost_version for entry in client.state.scan(USERS[0]))


def test_list_and_delete_users(shared_cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """A listing survives a split and a merge. An erased user is not listed."""
    client, names = shared_cluster.client(), [unique_name("user") for _ in range(40)]
    writes = [Write(name, [Put("name", name.encode()), Put("empty", b"")]) for name in names]
    assert all(isinstance(result, Written) for result in client.state.execute(writes))
    users = sorted({*names, *client.state.users()}, key=key_hash)

    listing = client.state.users(page_size=3)
    first = next(listing)
    halves = client.shards.split(client.shards.locate([first]).locations[0].shard_id)
    middle = list(islice(listing, 3))
    client.shards.merge(halves.lower_shard_id, halves.upper_shard_id)
    assert [first, *middle, *listing] == users

    users.remove(deleted := min(names, key=key_hash))
    assert clusterctl(shared_cluster, "users", "erase", deleted) == 0
    assert list(client.state.scan(deleted)) == []
    capsys.readouterr()
    assert clusterctl(shared_cluster, "state", "users", "--limit", 5) == 0
    assert capsys.readouterr().out.split() == users[:5]
