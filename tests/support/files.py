"""Search the files of running daemons, which create and delete files and directories at any moment."""

from __future__ import annotations

import os
from pathlib import Path

from coordinator.common.runtime.files import read_if_exists


def list_files(directory: Path) -> list[Path]:
    """Return the regular files under a directory. Unlike `Path.rglob`, it skips a directory that has just vanished."""
    paths = [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]
    return [path for path in paths if path.is_file()]


def read_files(directory: Path) -> dict[Path, bytes]:
    """Return the content of each file under a directory. One that has just vanished is empty."""
    return {path: read_if_exists(path) or b"" for path in list_files(directory)}
