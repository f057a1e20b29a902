"""File names and errors shared by the modules that use a master's data directory."""

from __future__ import annotations

from pathlib import Path

from coordinator.common.model.errors import CoordinatorError

SNAPSHOT_NAME = "snapshot"
"""File name of the latest snapshot, which is stored next to the log segments."""
PREVIOUS_NAME = "snapshot.previous"
"""File name of the second-latest snapshot, which is kept in case the latest is corrupt."""
ADVICE = (
    "move this master's data directory away, start it empty and run `clusterctl masters replace` for it; if a "
    "majority of the masters is lost, restore a backup with `clusterctl restore masters`"
)
"""Recovery instructions appended to corruption errors."""


class DiskFailed(CoordinatorError, OSError):
    """The data directory is full, failing or inaccessible. The master must stop."""

    GRPC_STATUS = "UNAVAILABLE"

    def __init__(self, directory: Path, error: OSError) -> None:
        super().__init__(
            f"data directory {directory} cannot be used: {error.strerror or error}; acknowledged writes are safe; "
            "free up space or repair the disk, then restart this master"
        )


def has_snapshot(directory: Path) -> bool:
    """Return whether `directory` contains a snapshot file, valid or not."""
    return (directory / SNAPSHOT_NAME).exists() or (directory / PREVIOUS_NAME).exists()
