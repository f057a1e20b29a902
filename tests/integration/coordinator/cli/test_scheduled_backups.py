"""The masters take backups by themselves, and one command restores the newest onto an empty machine."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pyrage
import pytest
from click.testing import CliRunner, Result

from coordinator.api import records
from coordinator.cli.backup.file import read_backup
from coordinator.cli.main import cli
from coordinator.client import ClusterClient
from coordinator.common.config.loader import load, parse, render
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import SystemClock
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.certificates import create_ca
from coordinator.core.machine.backup import NONCE_DIGITS
from coordinator.features.backups.location import Location, new_backup
from coordinator.features.backups.schedule import EXPECTED_NAME
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, restart_with
from tests.support.samples import blocks
from tests.support.servers.brokers import ENCODED_PASSWORD, PASSWORD
from tests.support.servers.programs import require_program
from tests.support.servers.s3 import SEAWEEDFS, running_s3
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

KEY = pyrage.x25519.Identity.generate()


def clusterctl(*arguments: object) -> Result:
    return CliRunner().invoke(cli, list(map(str, arguments)))


def backing_up(directory: Path, url: str, masters: int = 1, workers: int = 1) -> Cluster:
    job = CronJobSpec(id="tick", schedule="* * * * * *", command=("sh", "-c", f"echo >> {directory.parent}/ticks"))

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            backup=BackupSettings(url, (str(KEY.to_public()),), interval_s=4.0, keep=2, warn_if_missing=False),
            placement=replace(config.placement, shards=4, replicas=workers),
            state=replace(config.state, min_in_sync=workers),
            cron=replace(config.cron, jobs=(job,)),
            monitoring=replace(config.monitoring, interval_s=1.0),
        )

    return Cluster(directory, masters=masters, workers=workers, change=change)


def wait_for_backup(url: str) -> str:
    """Wait for a backup that begins after this call."""
    now_ms = SystemClock().wall_ms()
    return wait_until(lambda: [b.name for b in Location(url).backups() if b.taken_unix_ms > now_ms], "a backup")[0]


def check_recovery(old: LocalCluster, url: str, tmp_path: Path, photo: bytes) -> None:
    """The old operator's certificate works on the new cluster, which has the data, and runs no job unasked."""
    (key := tmp_path / "key").write_text(str(pyrage.x25519.Identity.generate()))
    new = tmp_path / "new"
    places = {
        "/mnt/backups/fleet": url,
        "~/fleet": new,
        "backup.key": key,
        "authority.crt": old.certificates / "authority.crt",
    }
    recover, _ = blocks("operate/recovery.md", "On a schedule")
    command = [places.get(word, word) for word in recover.split()[1:]]
    assert "cannot be decrypted" in clusterctl(*command).output
    key.write_text(str(KEY))
    assert "forged" in clusterctl(*command[:-1], create_ca(tmp_path / "forger", "local", datetime.now(UTC))).output
    ticks = (tmp_path / "ticks").read_text()
    assert Location(url).backups()[-1].name in (output := clusterctl(*command).output), output
    assert "never overwrites" in clusterctl(*command).output
    served = Served(new, *loopback_hosts(1))
    try:
        served.start("--host", served.host, "--app", "worker_agent.examples.agent:app")
        assert "ONE copy" in served.wait_serving()
        config = load(served.config)
        assert config.backup == old.config.backup
        with ClusterClient([config.masters[0].grpc_address], credentials=old.credentials()) as client:
            assert client.blobs.get("ann", "photo") == photo
            restored = clusterctl(
                "--config", served.config, "users", "restore", "ann", url, "--identity", key, "--to", "bo"
            )
            assert client.blobs.get("bo", "photo") == photo, restored.output
            client.state.put("ann", "key", b"new")
            assert (tmp_path / "ticks").read_text() == ticks
            assert clusterctl("--config", served.config, "resume").exit_code == 0
            wait_until(lambda: (tmp_path / "ticks").read_text() != ticks, "cron runs")
    finally:
        served.kill()


def test_backups_go_to_a_directory_through_a_failover(tmp_path: Path) -> None:
    """A failure shows in the status and the metrics, an erasure names the backups, and old ones are deleted."""
    url = str(tmp_path / "mount" / "backups")
    (tmp_path / "mount").mkdir()  # A mount point exists even while nothing is mounted.
    with backing_up(tmp_path / "old", url, masters=3, workers=2) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        client.blobs.put("ann", "photo", photo := os.urandom(1 << 20))
        wait_until(lambda: any("backup failed" in each and url in each for each in client.status().problems), "told")
        wait_until(lambda: client.metrics.current()[""].get("backup_overdue") == 1, "the alert's condition holds")
        Path(url).mkdir()
        first = wait_for_backup(url)
        assert first in clusterctl("--config", cluster.config_path, "users", "erase", "bob").output
        assert first in clusterctl("--config", cluster.config_path, "backup", "list").output
        cluster.kill(cluster.wait_leader())
        wait_until(lambda: not client.users.backups("bob"), "the backups from before the erasure are deleted")
        wait_until(lambda: client.metrics.current()[""].get("backup_age"), "the new leader knows their age")
    *older, newest = (Path(url, backup.name) for backup in Location(url).backups())
    assert len(older) in (1, 2)
    assert newest.name in clusterctl("backup", "list", url, "-o", "json").output
    assert b"PRIVATE KEY" not in newest.read_bytes()
    check_recovery(cluster, url, tmp_path, photo)
    shown = clusterctl("backup", "verify", newest, "--identity", tmp_path / "key", "-o", "json").output
    assert "authority.key" in shown
    assert len(shown) < 1_000


def test_a_master_with_a_destination_backs_up_whichever_leads(tmp_path: Path) -> None:
    """The leader has no [backup], m2's directory is not mounted, and m3 takes the backups until it dies."""
    url = str(tmp_path / "backups")
    Path(url).mkdir()
    with backing_up(tmp_path / "old", "", masters=3) as cluster:
        cluster.start(["m1", "w1"])
        for master_id, own_url in (("m2", str(tmp_path / "unmounted" / "backups")), ("m3", url)):
            own_file = cluster.directory / f"{master_id}.toml"
            own_file.write_text(render(replace(cluster.config, backup=replace(cluster.config.backup, url=own_url))))
            restart_with(cluster, master_id, "--config", str(own_file))
        cluster.wait_leader()
        client = cluster.client()
        wait_until(lambda: client.status().master_failures_survived, "all masters vote")
        if cluster.wait_leader() != "m1":
            client.masters.transfer("m1")

        name = wait_for_backup(url)
        assert name in clusterctl("--config", cluster.config_path, "backup", "list").output
        wait_until(lambda: client.metrics.current()[""].get("backup_age"), "the leader knows their age")
        wait_until(lambda: not any("backup" in each for each in client.status().problems), "nothing is missed")

        cluster.kill("m3")
        wait_until(lambda: any("m3: unreachable" in each for each in client.status().problems), "the gap is reported")
        wait_until(lambda: client.metrics.current()[""].get("backup_overdue") == 1, "the alert's condition holds")


def test_the_end_of_the_backups_is_reported(tmp_path: Path) -> None:
    """The removal of the only master with a destination warns, and so do the others, even after their restart."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, backup=BackupSettings(), monitoring=replace(config.monitoring, interval_s=1.0))

    with Cluster(tmp_path / "cluster", masters=3, workers=1, change=change) as cluster:
        cluster.start(["m1", "m2", "w1"])
        own_file = cluster.directory / "m3.toml"
        backup = BackupSettings(str(tmp_path), (str(KEY.to_public()),))
        own_file.write_text(render(replace(cluster.config, backup=backup)))
        restart_with(cluster, "m3", "--config", str(own_file))
        client = cluster.client()
        wait_until(lambda: client.status().master_failures_survived, "all masters vote")
        markers = [cluster.data_directory / each / EXPECTED_NAME for each in ("m1", "m2")]
        wait_until(lambda: all(map(Path.exists, markers)), "the others know of the backups")
        assert not any("have ended" in each for each in client.status().problems)

        assert "backups have ended" in clusterctl("--config", cluster.config_path, "masters", "remove", "m3").output
        cluster.stop(["m1", "m2"])
        cluster.start(["m1", "m2"])
        wait_until(lambda: any("backups have ended" in each for each in client.status().problems), "it is reported")
        wait_until(lambda: client.metrics.current()[""].get("backup_overdue") == 1, "the alert's condition holds")


def test_an_unavailable_shard_makes_a_backup_partial(tmp_path: Path) -> None:
    """It is reported, the last complete one outlasts `keep`, and a complete one follows without waiting for a day."""
    directory = tmp_path / "backups"
    location = Location(str(directory))

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            backup=BackupSettings(str(directory), (str(KEY.to_public()),), keep=1, warn_if_missing=False),
            placement=replace(config.placement, shards=4, replicas=1),
            state=replace(config.state, min_in_sync=1),
        )

    with Cluster(tmp_path / "cluster", masters=1, workers=2, change=change) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        wait_until(lambda: {each.primary for each in client.shards.list().shards} == {"w1", "w2"}, "both have shards")
        users = [f"user{number}" for number in range(20)]
        for user in users:
            client.state.put(user, "name", b"1")
        lost = [each.id for each in client.shards.list().shards if each.primary == "w2"]
        places = client.shards.locate(users).locations
        lost_users = [user for user, place in zip(users, places, strict=True) if place.shard_id in lost]
        cluster.kill("w2")
        old = new_backup(f"{cluster.config.name}-{client.status().cluster_id[:NONCE_DIGITS]}", now_ms=1_000)
        directory.mkdir()
        (directory / old.name).touch()

        wait_until(lambda: any(f"{old.name}, is kept" in each for each in client.status().problems), "it is reported")
        assert (directory / old.name).exists()
        key = tmp_path / "key"
        key.write_text(str(KEY))
        partial = read_backup(directory / location.backups()[-1].name, identity_path=key)
        assert {gap.shard.id for gap in partial.gaps} == set(lost)
        assert partial.users == len(users) - len(lost_users)
        for command in (
            ["restore", "cluster", directory, tmp_path / "new"],
            ["restore", "masters", directory, "--all", "--user-state", "--into", tmp_path / "new"],
            ["users", "restore", lost_users[0], directory, "--replace"],
            ["shards", "recover", lost[0], "--from-backup", directory, "--accept-data-loss"],
        ):
            refused = clusterctl("--config", cluster.config_path, *command, "--identity", key)
            assert refused.exit_code == 1
            assert "lacks all users of shard" in " ".join(refused.output.split())

        cluster.start(["w2"])
        wait_until(lambda: not (directory / old.name).exists(), "a complete backup replaces the old one")
        assert read_backup(directory / location.backups()[-1].name, identity_path=key).users == len(users)


def test_other_files_do_not_disturb_the_backups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a namesake's backups, nor one from the future, nor a module in the working directory is used."""
    (url := tmp_path / "backups").mkdir()
    for module in ("pyrage", "inspect"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('planted')")
    monkeypatch.chdir(tmp_path)
    with backing_up(tmp_path / "old", str(url)) as cluster:
        (foreign := url / new_backup(f"{cluster.config.name}-0123", SystemClock().wall_ms()).name).touch()
        cluster.start()
        first = wait_for_backup(str(url))
        (future := url / re.sub(r"-\d{8}T", "-29990101T", first)).touch()
        refused = clusterctl("restore", "cluster", url, tmp_path / "new").output
        assert all(text in refused for text in ("--name", foreign.name, future.name))
        wait_until(lambda: not future.exists(), "the postdated one is deleted")
        assert foreign.exists()
        job = records.CronJobSpec(id="python", schedule="* * * * * *", python="mine:run")
        (tmp_path / "mine.py").write_text("import inspect, pathlib\ndef run(): pathlib.Path('ran').touch()")
        cluster.client().cron.apply([job])
        wait_until((tmp_path / "ran").exists, "a job from the working directory runs")
    (tmp_path / "key").write_text(str(KEY))
    name = Location(str(url)).backups()[-1].name
    monkeypatch.undo()
    assert name in clusterctl("restore", "cluster", url, tmp_path / "new", "--name", foreign.name).output
    assert (
        name
        in clusterctl(
            "restore", "cluster", url, tmp_path / "new", "--name", name, "--trust", "--identity", tmp_path / "key"
        ).output
    )


def test_backups_go_to_a_bucket(tmp_path: Path) -> None:
    """A wrong secret is reported, and shown nowhere."""
    with running_s3(require_program(SEAWEEDFS), tmp_path / "s3") as s3:
        with backing_up(tmp_path / "old", s3.url) as cluster:
            cluster.start()
            cluster.wait_ready()
            cluster.client().blobs.put("ann", "photo", photo := os.urandom(17 << 20))  # Needs a multipart upload.
            first = wait_for_backup(s3.url)
            wait_until(lambda: f"blobs/{first}" not in s3.objects(), "the first is deleted")
        assert PASSWORD not in cluster.process("m1").log.read_text()
        check_recovery(cluster, s3.url, tmp_path, photo)
        failed = clusterctl("restore", "cluster", s3.url.replace(ENCODED_PASSWORD, "wrong-secret"), tmp_path / "other")
        assert "cannot list backups" in failed.output
        assert "wrong-secret" not in failed.output


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ('url = "/backups"', "needs backup.recipients"),
        ('url = "backups"', "use an absolute path"),
        (f'recipients = ["{KEY}"]', "has an invalid key"),
    ],
    ids=["unencrypted", "relative", "private key"],
)
def test_bad_settings_are_refused(section: str, problem: str) -> None:
    """A private key that was pasted by mistake is not repeated."""
    with pytest.raises(ConfigError, match=problem) as caught:
        parse(f"[backup]\n{section}\n", "cluster.toml")
    assert str(KEY) not in str(caught.value)
