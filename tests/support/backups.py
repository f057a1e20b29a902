"""Look into a backup, whose file is compressed."""

from contextlib import closing
from pathlib import Path

from coordinator.cli.backup.file import UserReader, read_backup
from coordinator.common.model import HASH_SPACE
from coordinator.core.machine.backup import encode_backup


def backup_bytes(path: Path) -> bytes:
    """Return everything that an unencrypted backup holds, to search it for a text."""
    backup = read_backup(path)
    with closing(UserReader(backup)) as reader:
        pages = [page.SerializeToString() for batch in reader.batches(0, HASH_SPACE) for page in batch]
    return b"".join([encode_backup(backup.masters.header, backup.masters.state), *pages])
