"""Take one scheduled backup, and delete the oldest. A master runs this module (features/backups/destination.py).

The arguments are the master's id, and the backup's `cluster` and `name`. The configuration comes on standard input.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path

from coordinator.cli.backup.create import back_up_cluster
from coordinator.cli.backup.encryption import parse_recipient
from coordinator.client import ClusterClient
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.loader import parse
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.files import remove_tree
from coordinator.common.runtime.space import measure_space
from coordinator.common.tls.certificates import Identity, Role, issue
from coordinator.common.tls.credentials import PLAINTEXT, client_credentials
from coordinator.features.backups.location import Location, expired_backups

CERTIFICATE_DAYS = 2


def take_backup(config_text: bytes, master_id: str, cluster: str, name: str) -> None:
    """Write, verify and store a backup with the CA's files and the configuration. Raises CoordinatorError, OSError."""
    config = parse(config_text.decode(), CONFIG_NAME)
    location, recipients = Location(config.backup.url), [parse_recipient(key) for key in config.backup.recipients]
    files = {path.name: path.read_bytes() for path in Path(config.security.directory).glob("authority*")}
    remove_tree(scratch := Path(config.data_directory, master_id, "backup"))
    directory = location.directory or scratch
    location.require_present()
    scratch.mkdir(exist_ok=True)
    for leftover in directory.glob(f".{cluster}-*.tmp"):
        leftover.unlink()

    def check_space(progress: str) -> None:
        free_bytes, reserve_bytes = measure_space(directory)
        if free_bytes < 2 * reserve_bytes:  # A worker on this disk would begin to refuse writes.
            raise CoordinatorError(f"the disk of {directory} is nearly full; add space, or lower backup.keep")

    masters = [master.grpc_address for master in config.masters]
    try:
        if config.security.mode != PLAINTEXT:  # A master's own certificate cannot read user state.
            identity = Identity(config.name, Role.OPERATOR, "scheduled-backup")
            issue(Path(config.security.directory), identity, datetime.now(UTC), CERTIFICATE_DAYS, to=scratch)
        with ClusterClient(masters, credentials=client_credentials(config, directory=scratch)) as client:
            files[CONFIG_NAME] = config_text
            written = back_up_cluster(client, directory / name, recipients, files=files, report=check_space)
        if location.directory is None:
            location.upload(written.path)
    finally:
        remove_tree(scratch)
    own = [backup for backup in location.backups() if backup.cluster == cluster]
    own.sort(key=lambda backup: backup.name == written.path.name)  # The new one is last, whatever the clock has done.
    for backup in expired_backups(own, config.backup.keep):
        location.delete(backup.name)


if __name__ == "__main__":
    try:
        take_backup(sys.stdin.buffer.read(), *sys.argv[1:])
    except (CoordinatorError, OSError) as error:
        sys.exit(" ".join(str(error).split()))
