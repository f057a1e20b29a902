"""Every command that restores something checks who wrote the backup."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pyrage
import pytest
from click.testing import CliRunner, Result

from coordinator.api.v1.snapshot_pb2 import BackupHeader
from coordinator.cli.backup.file import write_backup
from coordinator.cli.main import cli
from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Role, create_ca
from coordinator.common.tls.provision import ensure
from coordinator.core.machine.backup import encode_backup
from coordinator.local.machine import master_at
from tests.unit.coordinator.cli.test_backup import some_state

KEY = pyrage.x25519.Identity.generate()
BACKUP = Path("backups/fleet-c1-20200101T000000Z.backup")
MASTERS = "restore masters {} --all"
COMMANDS = [
    MASTERS,
    "restore cluster {} new",
    "restore shards {}",
    "users restore ann {}",
    "shards recover 1 --from-backup {}",
]


@pytest.fixture(autouse=True)
def workstation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text(render(ClusterConfig(name="fleet", masters=(master_at("m1", "127.0.0.1"),))))
    ensure(Path("certificates"), "fleet", [(Role.OPERATOR, "ann")])
    create_ca(Path("forger"), "fleet", datetime.now(UTC))
    Path("key").write_text(str(KEY))
    BACKUP.parent.mkdir()


def plant(*files: str, is_encrypted: bool = True) -> None:
    header = BackupHeader(cluster_name="fleet", files={Path(each).name: Path(each).read_bytes() for each in files})
    recipients = [KEY.to_public()] if is_encrypted else []
    write_backup(BACKUP, lambda file: file.write(encode_backup(header, some_state())), recipients)


def clusterctl(command: str, *flags: str) -> Result:
    return CliRunner().invoke(cli, ["--config", "cluster.toml", *command.split(), *flags])


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("files", [(), ("certificates/authority.crt", "forger/authority.key")])
def test_a_forged_backup_is_refused_by_default(command: str, files: tuple[str, ...]) -> None:
    """It does not help to copy the CA's certificate, or to pose as a backup that was taken by hand."""
    plant(*files)
    results = [clusterctl(command.format(location), "--identity=key") for location in (BACKUP, BACKUP.parent)]
    plant(*files, is_encrypted=False)
    results.append(clusterctl(command.format(BACKUP.parent)))
    for result in results:
        assert result.exit_code == 1
        assert "is forged" in " ".join(result.output.split())
    assert not Path("data").exists()


@pytest.mark.parametrize(
    ("ca", "flags"), [("certificates", []), ("forger", ["--ca=forger/authority.crt"]), ("forger", ["--trust"])]
)
def test_an_accepted_backup_says_whether_it_was_checked(ca: str, flags: list[str]) -> None:
    """The configuration's CA is the default, --ca names another, and --trust skips the check."""
    plant(f"{ca}/authority.key")
    result = clusterctl(MASTERS.format(BACKUP.parent), "--identity=key", *flags)
    assert result.exit_code == 0, result.output
    assert ("was not checked" in result.output) == ("--trust" in flags)
