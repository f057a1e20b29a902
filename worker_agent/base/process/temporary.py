"""The temporary directories of a worker's handler processes, which also hold the copies of workspaces.

They last as long as their processes, so they are in the worker's data directory. The system's temporary directory is
often in memory, and its old files are deleted. The functions here block.
"""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from coordinator.common.runtime.files import TEMPORARY_VARIABLES, make_private_directory, remove_tree

PATH_BYTES_MAX = 60
"""The longest TMPDIR that leaves room for a Unix socket. Its path can have 107 bytes, of which Chromium adds 46."""

_own_directory = ""


def reset_root(own: Path) -> str:
    """Remove the temporary directories of a worker's previous run, and return the directory for the new ones.

    `own` is the directory that its handlers can write to.
    """
    root = os.path.join(os.path.realpath(own), "tmp")
    remove_tree(root)
    with suppress(OSError):  # A handler may have left a link in its place.
        os.unlink(root)
    return root


def create_directory(root: str) -> str:
    """Create a temporary directory in `root`, or for "" in the system's. Raises OSError."""
    if not root:
        return os.path.realpath(tempfile.mkdtemp())
    for directory in (Path(root).parent, Path(root)):
        if not directory.exists():
            make_private_directory(directory)
    return tempfile.mkdtemp(prefix="", dir=root)


def adopt_own_directory() -> None:
    """Note the directory that the worker has given this handler process. Call this before importing the app.

    If its path leaves no room for a socket, the process and its children get a shorter name for it.
    """
    global _own_directory
    _own_directory = os.environ[TEMPORARY_VARIABLES[0]]
    if sys.platform == "linux" and len(os.fsencode(_own_directory)) > PATH_BYTES_MAX:
        descriptor = os.open(_own_directory, os.O_PATH | os.O_DIRECTORY)
        os.environ["TMPDIR"] = f"/proc/{os.getpid()}/fd/{descriptor}"
        tempfile.tempdir = None


def own_directory() -> str:
    """Return the real path of this process's temporary directory.

    In a handler process, `tempfile` could name another one: the app may change it, and a full disk is passed over.
    """
    return _own_directory or os.path.realpath(tempfile.gettempdir())
