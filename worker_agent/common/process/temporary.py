"""The temporary directories of a worker's handler processes. The functions here block."""

from __future__ import annotations

import glob
import hashlib
import os
import sys
import tempfile
from contextlib import suppress

from coordinator.common.runtime.files import remove_tree


def reset_prefix(parent: str, worker: str) -> str:
    """Return how the temporary directories of a worker's processes start, and remove those of its previous run."""
    name = f"fleet-tmp-{hashlib.sha256(os.fsencode(worker)).hexdigest()[:8]}"  # The hyphens prevent an import.
    prefix = os.path.join(os.path.realpath(parent), name)
    for path in glob.glob(f"{glob.escape(prefix)}*"):
        # The processes of a killed worker may be removing their own directories right now.
        with suppress(FileNotFoundError):
            if sys.platform == "win32" or os.lstat(path).st_uid == os.geteuid():
                remove_tree(path)
    return prefix


def create_directory(prefix: str) -> str:
    """Create the temporary directory of a handler process. Raises OSError."""
    return tempfile.mkdtemp(prefix=os.path.basename(prefix), dir=os.path.dirname(prefix) or None)
