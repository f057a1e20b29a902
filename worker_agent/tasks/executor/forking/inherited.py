"""Keep a forked process as well confined as a newly started one. Everything here blocks.

Mounts and Landlock's rules belong to files, not to paths. They do not cover a file that is created or replaced after a
fork server has started, as when a key is rotated or an editor saves a module.
"""

from __future__ import annotations

import os
from contextlib import suppress

from worker_agent.base.process.confinement import policy
from worker_agent.base.process.confinement.plan import Confinement, freeze_for
from worker_agent.base.process.restrictions.paths import all_except, is_within, outermost


class InheritedConfinement:
    """The confinement of one fork server. Create it before the server starts in `directory`."""

    def __init__(self, confinement: Confinement, app: str, directory: str) -> None:
        self._confinement = confinement
        self._app = app
        self._directory = directory
        self._allowed = self._list_allowed()

    def renew(self, process_id: int) -> bool:
        """Check that a fork server's confinement still fits the files on disk, and make new app sources read-only.

        Return False if the server must be replaced for its children to get the right access.
        """
        try:
            if not os.path.samefile(f"/proc/{process_id}/cwd", self._directory):
                return False
            if self._confinement.uses_mounts:
                return self._renew_mounts(process_id)
        except OSError:
            return False
        return self._list_allowed().items() <= self._allowed.items()

    def _renew_mounts(self, process_id: int) -> bool:
        root = f"/proc/{process_id}/root"
        hidden = self._confinement.paths("--hide")
        if any(_is_visible(path, root) for path in hidden):
            return False
        kept = self._confinement.paths("--own") + self._confinement.paths("--show")
        if not all(_is_visible(path, root) for path in kept):
            return False

        sources = outermost(policy.app_sources(self._app, self._directory))
        writable = set()
        for path in self._confinement.paths("--read-only") + sources:
            is_covered = any(is_within(path, top) for top in hidden)
            if not is_covered and os.path.exists(path) and not os.statvfs(root + path).f_flag & os.ST_RDONLY:
                writable.add(path)
        if not writable:
            return True
        return writable.issubset(sources) and freeze_for(process_id, writable)

    def _list_allowed(self) -> dict[str, int]:
        """Return the inode of each path that Landlock would allow now. Empty unless Landlock is used without mounts."""
        if not self._confinement.options or self._confinement.uses_mounts:
            return {}
        hidden = self._confinement.paths("--hide")
        inodes = {}
        for path in all_except(hidden) + all_except(hidden + self._confinement.paths("--read-only")):
            if not is_within(path, "/proc"):  # Its entries change with every process.
                with suppress(OSError):
                    inodes[path] = os.lstat(path).st_ino
        return inodes


def _is_visible(path: str, root: str) -> bool:
    try:
        return os.path.samefile(path, root + path)
    except OSError:
        return False
