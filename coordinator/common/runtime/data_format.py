"""Refuse a data directory that this release could misread, or that is another account's. All functions block on I/O.

A daemon's directory has a file with the number of its format, which is written before any data. So data without that
file has an unknown format. Check a directory before anything is written there, even a lock: the release that wrote it
must still find it as it was.
"""

from __future__ import annotations

import glob
import os
from pathlib import Path

from coordinator.common.model.errors import CorruptData, UpgradeRequired
from coordinator.common.runtime.accounts import check_access, check_owner
from coordinator.common.runtime.files import read_if_exists, write_durably

FORMAT = 1
FORMAT_NAME = "format"
_DATA_PATTERNS = (
    "identity.json",
    "vote.json",
    "snapshot",
    "assignment.bin",
    "launches.jsonl",
    "shards/*.sqlite",
    "access-policy.bin",
    "cluster-keys.bin",
    "deployment.bin",
)
"""The data of masters and workers. A new directory may already have other files, such as certificates."""
DAEMON_FILES = ("*", "*/*")
"""Glob patterns for what a daemon must be able to open in its directory."""


def check_daemon_directory(directory: Path) -> None:
    """Check that this process may write in a daemon's directory, or create it. Changes nothing.

    Raises:
        WrongAccount: It belongs to another account, or has files that do.
        UpgradeRequired, CorruptData, OSError: As `check_format`.
    """
    check_account(directory)
    check_format(directory)


def check_account(directory: Path) -> None:
    """Raise WrongAccount unless this account may write in a daemon's directory, or create it."""
    check_owner(directory / FORMAT_NAME)
    check_access({directory: DAEMON_FILES} if os.path.exists(directory) else {directory.parent: ()})


def check_format(directory: Path) -> None:
    """Check that a daemon's directory is new, or has this release's format. Changes nothing.

    Raises:
        UpgradeRequired: It is from a later release.
        CorruptData: It has data but no format file, or that file has no valid number.
        OSError: The format file cannot be read.
    """
    # In this order, because a daemon that is starting writes the format first.
    has_data = _has_data(directory)
    path = directory / FORMAT_NAME
    content = read_if_exists(path)
    if content is None:
        if has_data:
            raise CorruptData(
                f"{directory} has data of an unknown format, because {path} is missing; "
                "restore that file if it was lost, or use an empty directory"
            )
        return
    text = content.strip()
    found = int(text) if text.isdigit() else 0
    if found > FORMAT:
        raise UpgradeRequired(
            f"{directory} has format {found}, but this release reads format {FORMAT}; "
            "run the release that wrote it, or a later one"
        )
    if found != FORMAT:
        raise CorruptData(f"{path} holds {text[:20]!r}, which is no format number; copy that file from another daemon")


def check_formats(data_directory: Path) -> None:
    """Check the directory of each daemon that has data in `data_directory`. Raises as `check_format`."""
    for directory in sorted(data_directory.glob("*")):
        if _has_data(directory):
            check_format(directory)


def record_format(directory: Path) -> None:
    """Write the format file of a directory that has passed `check_format`, unless it exists. Raises OSError."""
    path = directory / FORMAT_NAME
    if not path.exists():
        write_durably(path, f"{FORMAT}\n".encode())


def _has_data(directory: Path) -> bool:
    # Unlike Path.exists, this does not raise for a directory of another account, such as lost+found.
    return any(glob.glob(pattern, root_dir=directory) for pattern in _DATA_PATTERNS)
