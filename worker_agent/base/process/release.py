"""Run an app in its release's directory, so that a relative path means the same file on every machine."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from coordinator.common.runtime.sources import RELEASE_VARIABLE

CAUSES_MAX = 10
_READ_ONLY = (
    "a deployed app's directory is read-only; write to ctx.state, ctx.workspace, a temporary file or an absolute path"
)
_MISSING = "if this is a file of the app that `clusterctl deploy` lists as ignored, add `!PATH` to .deployignore"
_SQLITE_REFUSALS = ("SQLITE_CANTOPEN", "SQLITE_READONLY")


def enter_release() -> None:
    """Make the release the working directory, if there is one. Call this before importing the app."""
    directory = _release_directory()
    if directory:
        os.chdir(directory)
        os.environ["PWD"] = str(directory)


def release_advice(error: BaseException) -> str:
    """Return the text to add to an error if it, or its cause, is about a file of the release. Otherwise return ""."""
    directory = _release_directory()
    if directory is None:
        return ""
    for _ in range(CAUSES_MAX):
        advice = _advice_for(error, directory)
        if advice:
            return f" ({advice})"
        if error.__cause__ is None:
            break
        error = error.__cause__
    return ""


def _release_directory() -> Path | None:
    if RELEASE_VARIABLE not in os.environ:
        return None
    # The import root is the release's directory, which is never called "src", or that subdirectory of it.
    import_root = Path(os.environ[RELEASE_VARIABLE])
    return import_root.parent if import_root.name == "src" else import_root


def _advice_for(error: BaseException, directory: Path) -> str:
    if str(vars(error).get("sqlite_errorname")).startswith(_SQLITE_REFUSALS):  # SQLite does not name the file.
        return _READ_ONLY
    if not isinstance(error, OSError):
        return ""
    names = [name for name in (error.filename, error.filename2) if isinstance(name, str | Path)]
    if not any(Path(os.path.normpath(directory / name)).is_relative_to(directory) for name in names):
        return ""
    if error.errno in (errno.EROFS, errno.EACCES):
        return _READ_ONLY
    return _MISSING if error.errno == errno.ENOENT else ""
