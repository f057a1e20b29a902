"""The archive of a release: a ZIP file that depends only on the files' names, contents and executable bits.

It is not compressed, so that its hash does not depend on the version of zlib. Blobs are compressed anyway.
"""

from __future__ import annotations

import hashlib
import io
import re
import stat
import sys
import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from coordinator.common.model.errors import InvalidRequest

_UNIX = 3
_MODE_SHIFT = 16
"""ZIP keeps a Unix mode in the upper half of a file's external attributes."""


class PackedFile(NamedTuple):
    """One file of a release."""

    name: str
    """Relative, with forward slashes."""
    content: bytes
    is_executable: bool


def make_archive(files: Iterable[PackedFile]) -> bytes:
    """Return the archive of some files."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for file in sorted(files):
            entry = zipfile.ZipInfo(file.name)
            entry.create_system = _UNIX
            entry.external_attr = (0o755 if file.is_executable else 0o644) << _MODE_SHIFT
            archive.writestr(entry, file.content)
    return buffer.getvalue()


def unpack(content: bytes, directory: Path) -> None:
    """Write an archive's files into a directory, readable for cron jobs of other accounts. Blocks; raises OSError."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        for entry in archive.infolist():
            path = Path(archive.extract(entry, directory))
            is_executable = (entry.external_attr >> _MODE_SHIFT) & stat.S_IXUSR
            path.chmod(0o755 if is_executable else 0o644)
    for each in filter(Path.is_dir, [directory, *directory.rglob("*")]):
        each.chmod(0o755)


def make_read_only(directory: Path) -> None:
    """Remove the write permissions of unpacked files, for processes that are not confined. Blocks; raises OSError.

    Confinement is the better way, because `shutil.copy` passes these modes on to an app's copy of a file.
    """
    if sys.platform != "win32":  # There it would not stop new files, but would stop the release's removal.
        for path in [directory, *directory.rglob("*")]:
            path.chmod(path.stat().st_mode & 0o555)


def list_names(content: bytes) -> set[str]:
    """Return the names of an archive's files."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return set(archive.namelist())


def hash_of(content: bytes) -> str:
    """Return the hash that names an archive."""
    return hashlib.sha256(content).hexdigest()


def check_hash(archive_hash: str) -> None:
    """Raise InvalidRequest unless this is a whole hash, which is safe as a file's name."""
    if not re.fullmatch("[0-9a-f]{64}", archive_hash):
        raise InvalidRequest(f"invalid archive hash {archive_hash[:100]!r}; use 64 hexadecimal digits")


def find_import_root(directory: Path, app: str) -> Path | None:
    """Return the directory, or its `src`, if an app's module can be imported from there. Blocks."""
    module = app.partition(":")[0].replace(".", "/")
    for root in (directory, directory / "src"):
        if (root / f"{module}.py").is_file() or (root / module / "__init__.py").is_file():
            return root
    return None
