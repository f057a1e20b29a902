"""Keep all workspaces of an account, in all its processes, within half of its inotify instances and watches.

That half is divided into shares, each for one instance and an equal part of the watches. A process holds a share by
binding an abstract socket to the share's name. The kernel grants a name once, and frees it when the process ends.
"""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

SHARES_MAX = 64
"""Each costs its holder a descriptor."""
NAME_PREFIX = "\0fleet-coordinator/inotify"


def read_limit(name: str) -> int:
    """Return one of the kernel's inotify limits."""
    return int(Path("/proc/sys/fs/inotify", name).read_text())


class Allowance:
    """The shares of one inotify instance."""

    def __init__(self) -> None:
        self.watches_max = 0
        self._shares: list[socket.socket] = []

    def extend(self, watches: int) -> None:
        """Take shares until they cover this many watches. Raises OSError if too few are free; then call `release`."""
        shares = min(SHARES_MAX, read_limit("max_user_instances") // 2)
        watches_per_share = read_limit("max_user_watches") // 2 // SHARES_MAX
        if watches <= shares * watches_per_share:
            for number in range(shares):
                if self._take(number):
                    self.watches_max += watches_per_share
                if self.watches_max >= watches:
                    return
        raise OSError(errno.ENOSPC, f"{watches} inotify watches would leave too few to other programs")

    def release(self) -> None:
        """Give all shares back."""
        while self._shares:
            self._shares.pop().close()
        self.watches_max = 0

    def _take(self, number: int) -> bool:
        share = socket.socket(socket.AF_UNIX)
        try:
            share.bind(f"{NAME_PREFIX}/{os.getuid()}/{number}")
        except OSError:
            share.close()
            return False
        self._shares.append(share)
        return True
