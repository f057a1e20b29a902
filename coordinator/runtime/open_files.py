"""How many files and connections a daemon may have open."""

from __future__ import annotations

import contextlib
import sys

OPEN_FILES_MAX = 65_536


def allow_open_files() -> None:
    """Raises this process's soft limit as far as the hard one allows.

    The usual 1,024 is for programs that call select(). A worker has up to six files open per shard, a master a
    connection per caller, and neither may stop at the thousandth. What a worker runs inherits the limit.
    """
    if sys.platform == "win32":
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(OPEN_FILES_MAX, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS refuses what its kernel's own limit is below.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
