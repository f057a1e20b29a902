"""The Windows implementations of the functions in runtime/files.py."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import win32file
import winerror

from coordinator.common.runtime.windows import acl
from coordinator.common.runtime.windows.errors import os_errors

RENAME_TIMEOUT_S = 2.0
RETRY_S = 0.01
_SHARE_ALL = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE


def replace_file(source: Path, target: Path) -> None:
    """Rename with write-through. Retry while a reader, such as a virus scanner, has either file open."""
    flags = win32file.MOVEFILE_REPLACE_EXISTING | win32file.MOVEFILE_WRITE_THROUGH
    deadline_s = time.monotonic() + RENAME_TIMEOUT_S
    while True:
        try:
            with os_errors(source):
                win32file.MoveFileExW(str(source), str(target), flags)
            return
        except PermissionError:
            if time.monotonic() >= deadline_s:
                raise
            time.sleep(RETRY_S)


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries. Do nothing if it is read-only or its file system does not support this."""
    unsupported = winerror.ERROR_ACCESS_DENIED, winerror.ERROR_INVALID_FUNCTION, winerror.ERROR_NOT_SUPPORTED
    how = win32file.OPEN_EXISTING, win32file.FILE_FLAG_BACKUP_SEMANTICS
    with (
        os_errors(directory, ignore=unsupported),
        closing(win32file.CreateFileW(str(directory), win32file.GENERIC_WRITE, _SHARE_ALL, None, *how)) as handle,
    ):
        win32file.FlushFileBuffers(handle)


def touch_private(path: Path, *, exist_ok: bool) -> None:
    """Create a file that is private from the start. A later ACL change would not affect handles that are open."""
    attributes = None if acl.is_private(path.parent) else acl.private_attributes()
    creation = win32file.OPEN_ALWAYS if exist_ok else win32file.CREATE_NEW
    with os_errors(path):
        win32file.CreateFileW(str(path), win32file.GENERIC_WRITE, _SHARE_ALL, attributes, creation, 0).close()
