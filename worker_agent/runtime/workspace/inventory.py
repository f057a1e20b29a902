"""Keep the listing of a local copy up to date, and know which of its paths may have changed. Everything here blocks.

The invariant: after `update`, the listing has the files that a scan would find. Only the paths that the watch reports
are listed again. Without a watch, that is the whole tree.
"""

from __future__ import annotations

import os
import stat
from typing import NamedTuple

from worker_agent.errors import WorkspaceTooLarge
from worker_agent.runtime.workspace.beneath import DEPTH_MAX, Cursor, unless_gone
from worker_agent.runtime.workspace.watch import WHOLE_TREE, Watch

PATH_BYTES_MAX = 1024
WATCHED_FILES_MIN = 100
"""A smaller tree is scanned in under a millisecond, and inotify instances are scarce."""

Listing = dict[str, os.stat_result]
"""The `lstat` result of everything in a tree, by relative path. A directory comes before its entries."""


class Limits(NamedTuple):
    """A workspace's maximum total file size, and its maximum number of files and directories (`WorkspaceSettings`)."""

    bytes_max: int
    files_max: int


class Inventory:
    """The listing of a copy while it is in use. Call `stop_watching` at the end, if `allow_watching` was called."""

    def __init__(self, cursor: Cursor) -> None:
        self.listing = Listing()
        self.changed: set[str] | None = None
        """The paths that were listed again or removed since the owner has last emptied this, or None for all."""
        self.watch = Watch(cursor.root)
        self._cursor = cursor
        self._may_start_watch = False
        self._is_exposed = False
        self._children: dict[str, set[str]] = {}
        """The paths of the entries of each listed directory."""
        self._size_bytes = 0

    def allow_watching(self, *, is_exposed: bool) -> None:
        """Watch the tree as soon as it is large. Nothing may have used it since it was listed.

        With `is_exposed`, this process may lock its files. Closing one would release those locks, so none is opened.
        """
        self._is_exposed = is_exposed
        self._may_start_watch = True
        if self._start_watch():
            self.watch.add_unused(WHOLE_TREE, is_directory=True)
            for path, status in self.listing.items():
                if stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode):
                    self.watch.add_unused(path, is_directory=stat.S_ISDIR(status.st_mode))
            self.changed = set()

    def stop_watching(self) -> None:
        """Make every later `update` scan the whole tree."""
        self._may_start_watch = False
        self.watch.close()

    def update(self, limits: Limits) -> None:
        """List what may have changed. Raises WorkspaceTooLarge at the first entry beyond a limit."""
        if self._is_exposed and self.watch.is_mostly_opened():  # These stay reported, so a scan is cheaper.
            self.stop_watching()
        try:
            self._list_again(self.watch.take(), limits)
            if self._start_watch():
                self._list_again({WHOLE_TREE}, limits)
        except BaseException:
            self.stop_watching()  # What it has reported is not all listed.
            raise

    def _start_watch(self) -> bool:
        if not self._may_start_watch or len(self.listing) < WATCHED_FILES_MIN:
            return False
        self._may_start_watch = False  # If the kernel refuses, each new try would cost a scan.
        self.watch.open(len(self.listing))
        return self.watch.is_open

    def _list_again(self, paths: set[str], limits: Limits) -> None:
        if WHOLE_TREE in paths:
            self.listing = Listing()
            self.changed = None
            self._children = {WHOLE_TREE: set()}
            self._size_bytes = 0
            self._add_beneath(WHOLE_TREE, limits)
            return
        for path in paths:  # First, so that what was renamed does not count twice towards the limits.
            self._forget(path)
        for path in sorted(paths):  # A directory comes before its entries.
            parent, _, name = path.rpartition("/")
            if path in self.listing or parent not in self._children:
                continue
            with unless_gone():
                self._add(parent, path, self._cursor.open(parent).status(name), limits)
            if path in self._children:
                self._add_beneath(path, limits)

    def _add_beneath(self, top: str, limits: Limits) -> None:
        pending = [top]
        while pending:
            parent = pending.pop()
            prefix = f"{parent}/" if parent else ""
            with unless_gone():
                directory = self._cursor.open(parent)
                self.watch.add_directory(directory.descriptor, parent)
                for name, status in directory.statuses():
                    self._add(parent, prefix + name, status, limits)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(prefix + name)

    def _add(self, parent: str, path: str, status: os.stat_result, limits: Limits) -> None:
        if path in self.listing:  # A directory that changes meanwhile may yield a name twice.
            self._forget(path)
        if stat.S_ISREG(status.st_mode):
            if self.watch.is_open:
                status = self._watch_file(path) or status
            self._size_bytes += status.st_size
        elif stat.S_ISDIR(status.st_mode):
            self._children[path] = set()
        self.listing[path] = status
        self._children[parent].add(path)
        if self.changed is not None:
            self.changed.add(path)
        _check(path, len(self.listing), self._size_bytes, limits)

    def _watch_file(self, path: str) -> os.stat_result | None:
        """Watch a file, and return its status from then on. If it is gone, its directory reports that."""
        with unless_gone():
            directory, name = self._cursor.locate(path)
            if self._is_exposed:
                self.watch.add_entry(directory.descriptor, name, path)
                status = directory.status(name)
                return status if stat.S_ISREG(status.st_mode) else None
            with directory.file(name, os.O_RDONLY) as file:
                self.watch.add_file(file, path)
                return os.fstat(file)
        return None

    def _forget(self, top: str) -> None:
        if top not in self.listing:
            return
        self._children[top.rpartition("/")[0]].remove(top)
        pending = [top]
        while pending:
            path = pending.pop()
            status = self.listing.pop(path)
            if stat.S_ISREG(status.st_mode):
                self._size_bytes -= status.st_size
            pending += self._children.pop(path, ())
            if self.changed is not None:
                self.changed.add(path)


def _check(path: str, files: int, size_bytes: int, limits: Limits) -> None:
    if size_bytes > limits.bytes_max:
        problem = f"over {limits.bytes_max} bytes"
        advice = "delete files or raise workspace.bytes_max"
    elif files > limits.files_max:
        problem = f"over {limits.files_max} files and directories"
        advice = "delete some or raise workspace.files_max"
    elif len(path) > DEPTH_MAX and (path.count("/") >= DEPTH_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX):
        problem = f"a path of over {DEPTH_MAX} levels or {PATH_BYTES_MAX} bytes"
        advice = "shorten it"
    else:
        return
    raise WorkspaceTooLarge(f"the workspace has {problem}, at {path!r:.100}; its last version is kept; {advice}")
