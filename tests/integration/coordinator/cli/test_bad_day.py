"""The commands for recovery with a machine down, killed halfway, and with a corrupt only copy."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.client import ClusterClient
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.blobs import BlobSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import GENERATION_KEY, TIMER_PREFIX
from coordinator.features.backups.location import Location
from coordinator.local.daemons import running_with
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.machine import load_config
from tests.integration.coordinator.cli.test_backup_user_state import CONTENTS, USERS, contents, start_with_users
from tests.integration.coordinator.cli.test_scheduled_backups import wait_for_backup
from tests.integration.worker_agent.cluster.shards.test_scrub_repair import files_of, flip
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.tasks.owner.store.rows import TOTALS

pytestmark = pytest.mark.campaign

APP = "tests.support.apps.erasure:app"
PHOTO = os.urandom(100_000)
OPENING_A_SHARD = "coordinator.cli.backup.load._finish"


def clusterctl(cluster: LocalCluster, command: str, exit_code: int = 0) -> str:
    done = run_clusterctl("--config", cluster.config_path, *command.split())
    assert done.returncode == exit_code, done.stdout + done.stderr
    return " ".join((done.stdout + done.stderr).split())


def kill_at(cluster: LocalCluster, command: str, function: str, *, after_calls: int = 0) -> None:
    program = [sys.executable, "-m", "tests.support.dying", function, str(after_calls)]
    arguments = ["--config", str(cluster.config_path), *command.split()]
    environment = {**os.environ, "TMPDIR": str(cluster.directory)}
    done = subprocess.run([*program, *arguments], cwd=ROOT, env=environment, timeout=WAIT_S)
    assert done.returncode == -signal.SIGKILL


def reports(client: ClusterClient, text: str) -> bool:
    return any(text in each for each in client.status().problems)


def three_machines(directory: Path) -> Cluster:
    def change(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=2, replicas=3)
        return replace(config, placement=placement, state=replace(config.state, min_in_sync=2))

    return Cluster(directory, masters=3, workers=3, change=change)


@pytest.fixture(scope="module")
def degraded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three machines with users, one of which is down."""
    with three_machines(tmp_path_factory.mktemp("cluster")) as cluster:
        start_with_users(cluster).blobs.put(USERS[0], "photo", PHOTO)
        cluster.kill("m3")
        cluster.kill("w3")
        cluster.wait_leader(other_than="m3")
        yield cluster


def test_a_killed_backup_leaves_the_previous_one(degraded: LocalCluster, tmp_path: Path) -> None:
    """The next one deletes its temporary file."""
    file = tmp_path / "backup"
    clusterctl(degraded, f"backup create {file}")
    kill_at(
        degraded, f"backup create {file}", "coordinator.cli.backup.file.FullBackupWriter.add_section", after_calls=1
    )
    assert "40 users" in clusterctl(degraded, f"backup verify {file}")
    clusterctl(degraded, f"backup create {file}")
    assert list(tmp_path.iterdir()) == [file]


def test_a_user_is_not_erased_while_the_bucket_is_down(degraded: LocalCluster, tmp_path: Path) -> None:
    """An import without blobs does not need the bucket."""
    degraded.client().users.export(USERS[0], tmp_path / "with-photo")
    degraded.client().users.export(USERS[1], tmp_path / "plain")
    blobs = BlobSettings(url="s3://key:secret@fleet/blobs?endpoint=http://127.0.0.1:1")

    def change(config: ClusterConfig) -> ClusterConfig:
        placement = replace(config.placement, shards=1, replicas=1)
        return replace(config, blobs=blobs, placement=placement, state=replace(config.state, min_in_sync=1))

    with Cluster(tmp_path / "other", masters=1, workers=1, change=change) as other:
        client = start_with_users(other)
        with pytest.raises(CoordinatorError, match=r"cannot write to the bucket.*Nothing was changed"):
            other.client(timeout_s=5).users.import_(USERS[0], tmp_path / "with-photo", replace=True)
        client.users.import_(USERS[1], tmp_path / "plain", replace=True)
        assert contents(client) == CONTENTS


def test_a_user_is_replaced_however_far_the_last_attempt_got(degraded: LocalCluster, tmp_path: Path) -> None:
    """The user stays suspended throughout."""
    client = degraded.client()
    user = USERS[0]
    clusterctl(degraded, f"backup create {tmp_path}/backup")
    clusterctl(degraded, f"users export {user} {tmp_path}/export")
    restore = f"users restore {user} {tmp_path}/backup --replace"
    client.users.suspend(user)

    def finish(command: str) -> None:
        assert client.users.show(user).is_suspended
        clusterctl(degraded, command)
        assert contents(client) == CONTENTS
        assert client.blobs.get(user, "photo") == PHOTO
        assert not client.users.show(user).unfinished

    client.state.put(user, "spoiled", b"")
    finish(restore)
    kill_at(degraded, restore, "coordinator.apps.users.client.load")
    finish(restore)
    for command in (restore, f"users import {user} {tmp_path}/export --replace"):
        kill_at(degraded, command, "coordinator.features.blobs.remote.RemoteBlobs.finish")
        assert "must be repeated" in clusterctl(degraded, f"users show {user}")
        finish(command)

    # This is what a worker leaves that dies during the erasure.
    erasing = UserGeneration(number=client.users.show(user).generation + 1, is_erasing=True, keeps_access=True)
    row = Mutation(key=GENERATION_KEY, put=erasing.SerializeToString())
    client.internal.send_state(WriteRequest(user=user, mutations=[row], include_hidden=True))
    assert client.users.show(user).unfinished == "import"
    finish(restore)


def test_a_cluster_and_its_shards_are_restored_on_two_of_three_machines(degraded: LocalCluster, tmp_path: Path) -> None:
    """Each step is killed once. With a second worker down, a user is not erased."""
    file = tmp_path / "backup"
    clusterctl(degraded, f"backup create {file}")
    with three_machines(tmp_path / "new") as new:
        restore = f"restore masters {file} --all --user-state"
        kill_at(new, restore, "coordinator.core.raft.storage.restore.encode_file", after_calls=1)
        assert "move the directory away" in clusterctl(new, restore, exit_code=1)
        shutil.rmtree(new.data_directory)
        clusterctl(new, restore)
        new.start(["m1", "m2", "w1", "w2"])
        new.wait_leader()
        kill_at(new, f"restore shards {file}", OPENING_A_SHARD, after_calls=1)
        clusterctl(new, f"restore shards {file}")
        clusterctl(new, "resume")
        client = new.client()
        assert contents(client) == CONTENTS

        for worker in ("w1", "w2"):
            new.kill(worker)
            shutil.rmtree(new.data_directory / worker)
        new.start(["w1", "w2"])
        wait_until(lambda: sum("is lost" in each for each in client.status().problems) == 2, "both shards are lost")
        for shard in client.shards.list().shards:
            recover = f"shards recover {shard.id} --from-backup {file} --accept-data-loss"
            kill_at(new, recover, OPENING_A_SHARD)
            clusterctl(new, recover)
        assert "set aside" not in new.process("w1").log.read_text()
        assert contents(client) == CONTENTS

        client.users.export(USERS[0], tmp_path / "export")
        new.kill("w2")
        wait_until(lambda: all(len(each.in_sync) == 1 for each in client.shards.list().shards), "too few replicas")
        with pytest.raises(CoordinatorError, match="Nothing was changed"):
            new.client(timeout_s=5).users.import_(USERS[0], tmp_path / "export", replace=True)
        assert contents(client) == CONTENTS


def test_one_machine_gets_over_corruption(tmp_path: Path) -> None:
    """Backups go on, a schedule that the index has lost runs, and a user with a corrupt internal row is restored."""
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    identity = f"--identity {tmp_path}/key"
    url = str(tmp_path / "backups")

    def change(config: ClusterConfig) -> ClusterConfig:
        backup = BackupSettings(url, (str(key.to_public()),), interval_s=4.0, keep=1)
        return replace(config, backup=backup, state=replace(config.state, scrub_interval_s=2.0))

    with app_cluster(tmp_path / "old", APP, workers=1, change=change) as cluster:
        client = cluster.client()
        client.state.put("ann", "name", b"Ann")
        client.tasks.submit("echo", {"text": ""}, user="ann", delay_s=3600)
        client.schedules.create("tick", "echo", {"text": ""}, user="bob", every_s=2)
        wait_until(lambda: reports(client, "mount its disk"), "the missing directory is reported")
        Path(url).mkdir()
        wait_until(lambda: reports(client, "same disk as the data"), "the wrong disk is reported")

        files = {user: files_of(cluster, "w1", client.state.describe_user(user).shard_id)[0] for user in ("ann", "bob")}
        cluster.stop(["w1"])
        with closing(sqlite3.connect(files["ann"])) as database, database:
            damage = "UPDATE entries SET version = version - 1 WHERE user = ? AND key = ?"
            assert database.execute(damage, (b"ann", TOTALS.encode())).rowcount
        with closing(sqlite3.connect(files["bob"])) as database:
            keys = [key for (key,) in database.execute("SELECT key FROM entries WHERE user = ?", (b"bob",))]
        timers = [each for each in keys if each.startswith(TIMER_PREFIX.encode())]
        assert sum(flip([files["bob"]], each + b"bob") for each in timers)
        cluster.start(["w1"])

        wait_until(lambda: reports(client, "an internal row of user"), "the corruption is reported")
        wait_until(lambda: reports(client, "the last complete one"), "a partial backup is reported")
        complete = Location(url).backups()[0]
        assert "partial" in wait_for_backup(url)
        assert "tasks and schedules of user 'ann'" in clusterctl(cluster, f"backup create {tmp_path}/b", exit_code=1)
        assert "lacks" in clusterctl(cluster, f"users restore ann {tmp_path}/b.partial --replace", exit_code=1)
        partial = shutil.copy(Path(url, wait_for_backup(url)), tmp_path)
        with pytest.raises(CoordinatorError, match="checksum"):
            client.tasks.submit("echo", {"text": "hi"}, user="ann")

        clusterctl(cluster, f"users restore ann {url} {identity} --name {complete.name} --replace")
        assert client.tasks.submit("echo", {"text": "hi"}, user="ann").result(WAIT_S) == "hi"
        wait_until(lambda: not reports(client, "corrupt") and not reports(client, "lacks"), "all is well")
        assert "rebuilding its indexes" in cluster.process("w1").log.read_text()
        last_run = client.schedules.get("tick", user="bob").last_run
        wait_until(lambda: client.schedules.get("tick", user="bob").last_run != last_run, "the schedule runs")

    new = tmp_path / "new"
    recover = f"restore cluster {partial} {new} {identity}"
    try:
        kill_at(cluster, recover, OPENING_A_SHARD, after_calls=1)
        with pytest.raises(LocalError, match="unfinished"):
            load_config(new)
        assert "lacks the tasks and schedules of user 'ann'" in clusterctl(cluster, recover)
        assert load_config(new)
        assert not list(running_with(new / "cluster.toml"))
    finally:
        for process_id, _ in running_with(new / "cluster.toml"):
            os.kill(process_id, signal.SIGKILL)


def test_going_back_in_time_empties_the_cache(tmp_path: Path) -> None:
    """An entry on a worker's disk outlasts a restart, but may have been invalidated by a write that is now lost."""
    file = tmp_path / "backup"
    with app_cluster(tmp_path / "cluster", APP, workers=1) as cluster:

        def look_up(text: str) -> object:
            wait_for_instances(cluster)
            return cluster.client().tasks.submit("look_up", {"text": text}, user="ann").result(WAIT_S)

        clusterctl(cluster, f"backup create {file}")
        assert look_up("first") == "first"
        cluster.restart("w1")
        assert look_up("unused") == "first"

        cluster.stop(["w1"])
        shutil.rmtree(cluster.data_directory / "w1" / "shards")
        cluster.start(["w1"])
        client = cluster.client()
        wait_until(lambda: sum("is lost" in each for each in client.status().problems) == 4, "all shards are lost")
        for shard in client.shards.list().shards:
            clusterctl(cluster, f"shards recover {shard.id} --empty --accept-data-loss")
        assert look_up("second") == "second"
