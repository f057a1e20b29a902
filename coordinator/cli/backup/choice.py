"""Find and verify the backup that a command names: a file, or one of the scheduled backups in a location.

Every restore reads its backup here. Anyone who can write to the backups' place can forge one, and can leave out the
proof of origin too. So the file's content never waives the check. Only the operator does: with --trust, or by naming
an unencrypted file, which has had to be kept private anyway.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import load_pem_x509_certificates

from coordinator.cli.backup.file import BackupFile, Report, read_backup
from coordinator.cli.backup.options import Choice
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.rpc.locator import ClusterLocator
from coordinator.common.tls.certificates import NEXT_CA_KEY, ca_files
from coordinator.common.tls.credentials import PLAINTEXT
from coordinator.features.backups.location import Location, is_postdated

NAMES_SHOWN = 7


@contextmanager
def open_chosen(
    locator: ClusterLocator, url: str, choice: Choice, *, report: Report, scratch_parent: Path | None = None
) -> Iterator[BackupFile]:
    """Verify a file, or the named or newest backup in a directory or bucket. A download lasts for the block."""
    is_file = Path(url).is_file()
    if is_file and choice.name:
        raise InvalidRequest(f"--name chooses among the backups of a directory or bucket, but {url} is a file")
    with tempfile.TemporaryDirectory(dir=scratch_parent) as scratch:
        if is_file:
            backup = read_backup(Path(url), report, choice.identity_path)
        else:
            backup = _read_from(Location(url), choice.name, Path(scratch), choice.identity_path, report)
        is_own_file = is_file and not backup.identities and not backup.masters.header.files
        if choice.ca_path or not (choice.is_trusted or is_own_file):
            _check_origin(backup, choice.ca_path or _configured_ca(locator))
            backup = replace(backup, is_authentic=True)
        yield backup


def _read_from(location: Location, name: str, scratch: Path, identity_path: Path | None, report: Report) -> BackupFile:
    if location.directory and not location.directory.exists():
        raise InvalidRequest(f"{location.directory} does not exist; name a backup file, or the cluster's backup.url")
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


def _configured_ca(locator: ClusterLocator) -> Path | None:
    directory = locator.find_certificates()
    if directory is None:
        config = locator.load_config(offline=True)
        if config is None or config.security.mode == PLAINTEXT:
            return None
        directory = Path(config.security.directory)
    return ca_files(directory)[0]


def _check_origin(backup: BackupFile, ca_path: Path | None) -> None:
    """Require this CA's private key in the backup. Anyone can encrypt to a recipient, or copy a certificate."""
    name = backup.path.name
    files = backup.masters.header.files
    keys = [files[each] for each in ("authority.key", NEXT_CA_KEY) if each in files]
    if not keys:
        raise InvalidRequest(
            f"{name} has no proof of its origin: it was taken by hand or without TLS, or is forged; "
            "if nobody else could have written it, use --trust"
        )
    advice = "name your copy of the cluster's authority.crt with --ca, or else use --trust"
    if ca_path is None:
        raise InvalidRequest(f"cannot check whether {name} is forged; {advice}")
    try:
        trusted = [ca.public_key() for ca in load_pem_x509_certificates(ca_path.read_bytes())]
    except OSError, ValueError:
        raise InvalidRequest(f"cannot read a certificate from {ca_path}; {advice}") from None
    for key in keys:
        with suppress(ValueError, TypeError):
            if load_pem_private_key(key, None).public_key() in trusted:
                return
    raise InvalidRequest(
        f"{name} lacks the key of the CA in {ca_path}: it is forged, from another cluster, or older than a rotation "
        "of the CA; name the right authority.crt with --ca, or choose another backup with --name"
    )
