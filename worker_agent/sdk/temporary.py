"""Give each attempt a temporary directory of its own. It is created on first use, so most attempts pay nothing."""

from __future__ import annotations

import contextlib
import os
import secrets
import sys
import tempfile
import weakref
from contextvars import ContextVar
from typing import Self

from coordinator.common.runtime.files import remove_tree
from coordinator.common.runtime.threads import in_thread

_SHARED_CALLERS = ("importlib._bootstrap", "multiprocessing.popen_", "multiprocessing.util", "joblib.externals.loky")
"""What these modules create outlives the task that happens to come first: a module's globals, or a pool of workers."""


class PrivateFiles:
    """The files of the attempt, or the call of a batch handler, that runs in an `async with` block."""

    def __init__(self) -> None:
        self._paths: list[str] = []
        """The first is the directory. Appending needs no lock, which a fork could inherit in the locked state."""

    async def __aenter__(self) -> Self:
        self._token = current_files.set(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        current_files.reset(self._token)
        if self._paths:
            await in_thread(remove_tree, self._paths[0])

    def directory(self, parent: str) -> str:
        """Return the temporary directory, and create it in `parent` if need be. Raises OSError."""
        if not self._paths:
            self._paths.append(path := os.path.join(parent, secrets.token_hex(6)))
            weakref.finalize(self, remove_tree, path).atexit = False  # A thread may use it after the attempt.
        with contextlib.suppress(FileExistsError):
            os.mkdir(self._paths[0], 0o700)
        return self._paths[0]


current_files: ContextVar[PrivateFiles | None] = ContextVar("files", default=None)


def private_paths(parent: str) -> list[str]:
    """Return the directories of the calling task, with the temporary one first, or none outside a task."""
    if (files := current_files.get()) is None:
        return []
    frame = sys._getframe()
    while frame.f_back:
        frame = frame.f_back
        if str(frame.f_globals.get("__name__")).startswith(_SHARED_CALLERS):
            return []
    return [files.directory(parent)]


def redirect_tempfile(parent: str) -> None:
    """Make `tempfile` use the calling task's directory, which is in `parent`."""
    shared = vars(tempfile)["_gettempdir"]
    vars(tempfile).update(_gettempdir=lambda: (private_paths(parent) or [shared()])[0])
