"""The process limit on open files."""

from __future__ import annotations

import contextlib
import sys

OPEN_FILES_MAX = 65_536


def raise_open_file_limit() -> None:
    """Raise the soft limit to OPEN_FILES_MAX, or to the hard limit if that is lower.

    The usual 1,024 is too low: a worker opens up to seven files per shard, and a master one per client. Child
    processes inherit the new limit.
    """
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(OPEN_FILES_MAX, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS rejects values above its kernel limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def open_file_limit() -> int:
    """Return the current soft limit, at most OPEN_FILES_MAX."""
    if sys.platform == "win32":
        return OPEN_FILES_MAX
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else min(soft, OPEN_FILES_MAX)
