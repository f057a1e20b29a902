"""Keep the symbolic links in an attempt's directories from leading outside, so that any code can follow them.

Invariant: a link's target is a path in one of those directories without `..`, or a relative path that has `..` only
at its start, and no more of them than the link has directories above it.

Moving a directory up could break that for the links beneath it. So each directory that a link climbs out of gets a
least depth. That outlasts the link, because the kernel may still be following a link that has been removed.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Sequence
from weakref import WeakValueDictionary

from worker_agent.process.restrictions.paths import is_within

DIRECTORIES_MAX = 100_000
"""Each least depth takes about 100 bytes of a process that all users share."""


class Links:
    """The links of one attempt. In each method, `roots` has its directories, and `directory` is open within one."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        """Hold it from the check of a change until that is made."""
        self._depths_min: dict[int, int] = {}
        """By inode."""

    def admit_link(self, target: str, directory: int, roots: Sequence[str]) -> None:
        """Prepare for a link to `target` in `directory`. Raises OSError, with EPERM if it could lead outside."""
        names = [name for name in target.split("/") if name not in ("", ".")]
        levels = names.count("..")
        if os.path.isabs(target):
            is_inside = not levels and any(is_within(target, root) for root in roots)
        else:
            is_inside = ".." not in names[levels:] and self._keep_depth(directory, levels, roots)
        if not is_inside:
            raise OSError(errno.EPERM, "The link leads outside the task's directory", target)

    def admit_move(self, source: int, name: str, directory: int, roots: Sequence[str]) -> None:
        """Prepare for the entry `name` of `source` to appear in `directory`. Raises OSError."""
        status = os.lstat(name, dir_fd=source) if name else os.fstat(source)
        if stat.S_ISLNK(status.st_mode):
            self.admit_link(os.readlink(name, dir_fd=source), directory, roots)
        elif stat.S_ISDIR(status.st_mode):
            depth_min = self._depths_min.get(status.st_ino, 1)
            if not self._keep_depth(directory, depth_min - 1, roots):
                # After this error `mv` copies the directory, which succeeds if the link is gone.
                raise OSError(errno.EXDEV, "From there, a link in it leads outside the task's directory", name)

    def _keep_depth(self, directory: int, depth: int, roots: Sequence[str]) -> bool:
        """Return whether a directory is at least `depth` levels beneath its root. If so, it will stay there."""
        if not depth:
            return True
        tops, needed = {os.stat(root).st_ino for root in roots}, {}
        with self.lock:
            for level in range(depth):
                if (inode := os.stat("../" * level + ".", dir_fd=directory).st_ino) in tops:
                    return False
                if depth - level > self._depths_min.get(inode, 1):
                    needed[inode] = depth - level
            if len(self._depths_min) + len(needed) > DIRECTORIES_MAX:
                raise OSError(errno.EDQUOT, "Too many directories have had links")
            self._depths_min |= needed
        return True


links_by_root: WeakValueDictionary[str, Links] = WeakValueDictionary()
"""For the temporary directory and the open workspace of each attempt."""

if hasattr(os, "register_at_fork"):  # A fork could inherit a held lock. Its supervisor checks its calls.
    os.register_at_fork(after_in_child=links_by_root.clear)
