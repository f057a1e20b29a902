"""Find and verify the backup that a command names: a file, or one of the scheduled backups in a location."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import load_pem_x509_certificates

from coordinator.cli.backup.file import BackupFile, Report, read_backup
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.features.backups.location import Location, is_postdated

NAMES_SHOWN = 7


def read_chosen(
    url: str, name: str, *, scratch: Path, identity_path: Path | None, ca_path: Path | None, report: Report
) -> BackupFile:
    """Verify a file, or the named or newest backup in a directory or bucket. A download goes into `scratch`."""
    if Path(url).is_file():
        backup = read_backup(Path(url), report, identity_path)
    else:
        backup = _read_from(Location(url), name, scratch, identity_path, report)
    if ca_path:
        _check_origin(backup, ca_path)
    return backup


def _read_from(location: Location, name: str, scratch: Path, identity_path: Path | None, report: Report) -> BackupFile:
    backups, place = location.backups(), location.directory or "the bucket"
    newest = list({(each.cluster, is_postdated(each)): each.name for each in backups}.values())
    if not newest:
        raise InvalidRequest(f"{place} has no scheduled backup; name another place, or one file")
    if len(newest) > 1 and not name:
        problem = f"{place} has backups of several clusters, or some from the future"
        raise InvalidRequest(f"{problem}; choose one with --name. The newest of each: {', '.join(newest)}")
    try:
        return read_backup(location.fetch(name or newest[0], scratch), report, identity_path)
    except CoordinatorError as error:
        latest = ", ".join(each.name for each in backups[-NAMES_SHOWN:])
        raise CoordinatorError(f"{error}. The latest for --name: {latest}") from None


def _check_origin(backup: BackupFile, ca_path: Path) -> None:
    """Require this CA's private key in the backup. Anyone can encrypt to a recipient, or copy a certificate."""
    with suppress(KeyError, ValueError, TypeError):
        key = load_pem_private_key(backup.masters.header.files["authority.key"], None).public_key()
        if any(key == ca.public_key() for ca in load_pem_x509_certificates(ca_path.read_bytes())):
            return
    raise InvalidRequest(
        f"{backup.path.name} lacks the key of the CA in {ca_path}: it is forged, or from another cluster or CA; "
        "check --ca, or choose another backup with --name"
    )
