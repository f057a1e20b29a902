"""Read the files of a release. Everything here blocks on the file system.

A release goes to every instance and into every backup. So a file with keys or users' data is refused by its content,
whatever its name, with the way to leave it out. selection.py chooses the files.
"""

from __future__ import annotations

import os
import re
import stat
import zlib
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coordinator.apps.deployments.archive import PackedFile
from coordinator.apps.deployments.selection import ADVICE, IGNORE_NAME, CannotPack, Reason, Selection
from coordinator.common.console.formatting import size

BYTES_MAX = 100 << 20
FILES_MAX = 20_000
LARGEST_SHOWN = 3
# The header alone is not enough, because code that parses keys contains it. In JSON, the line breaks are escaped.
_PRIVATE_KEY = re.compile(
    rb"PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn])+(?:[A-Za-z0-9+/]{40}|Proc-Type:)|AGE-SECRET-KEY-1\w{58}"
)
_HEADER_BYTES = 64
_GZIP_FORMAT = 16 + zlib.MAX_WBITS
_OWN_FORMATS = {
    "a backup of a cluster, with its keys": re.compile(rb"(FCBACK|FCMAST)\0"),
    "a master's data, with the cluster's keys": re.compile(rb"(FCSNAP|FCJRNL)\0"),
    "an export of a user's data": re.compile(rb'{"type": "user", "format": \d+, "user": '),
}
"""How each begins. The zero is the upper byte of a version."""
_ENCRYPTED = b"age-encryption.org/v1\n"


class PackedDirectory(NamedTuple):
    """The files of a release, and what its `Selection` has to say about the rest."""

    files: list[PackedFile]
    ignored: dict[str, Reason]
    """In the order of the reasons."""
    warnings: list[str]


def read_directory(root: Path, *, left_out: Collection[Path] = (), hidden: Collection[Path] = ()) -> PackedDirectory:
    """Read the files of a release. A link inside the directory becomes a copy.

    Args:
        root: The app's directory.
        left_out: The cluster's own files and directories.
        hidden: What the operator hides from handlers.

    Raises:
        CannotPack: It is a home directory or is too large. Or it has a private key, a backup, an export, a hidden path
            or a link to the outside.
    """
    root = root.resolve()
    if Path(os.path.expanduser("~")).resolve().is_relative_to(root):
        raise CannotPack(f"cannot deploy {root}, which holds your home directory; give the app a directory of its own")
    try:
        selection = Selection(root, left_out=left_out, hidden=hidden)
        _check_size(root, selection.files)
        files = [_read(root, path, is_taken_back=path in selection.taken_back) for path in selection.files]
    except OSError as error:
        raise CannotPack(f"cannot read {error.filename}: {error.strerror}; {ADVICE}") from None
    names = sorted(selection.ignored, key=lambda name: list(Reason).index(selection.ignored[name]))
    ignored = {name: selection.ignored[name] for name in names}
    return PackedDirectory(files, ignored, selection.warnings)


def _check_size(root: Path, paths: Sequence[Path]) -> None:
    bytes_by_entry = Counter[str]()
    files_by_entry = Counter[str]()
    for path in paths:
        entry = path.relative_to(root).parts[0]
        bytes_by_entry[entry] += path.stat().st_size
        files_by_entry[entry] += 1
    if bytes_by_entry.total() > BYTES_MAX:
        problem = f"{size(bytes_by_entry.total())}, and the limit is {size(BYTES_MAX)}"
        largest = [f"{name} ({size(count)})" for name, count in bytes_by_entry.most_common(LARGEST_SHOWN)]
    elif len(paths) > FILES_MAX:
        problem = f"{len(paths):,} files, and the limit is {FILES_MAX:,}"
        largest = [f"{name} ({count:,})" for name, count in files_by_entry.most_common(LARGEST_SHOWN)]
    else:
        return
    raise CannotPack(
        f"{root} has {problem}; the largest parts are {', '.join(largest)}; "
        f"list what the app does not need in {IGNORE_NAME}"
    )


def _read(root: Path, path: Path, *, is_taken_back: bool) -> PackedFile:
    name = path.relative_to(root).as_posix()
    if name.encode(errors="replace").decode() != name:
        raise CannotPack(f"the name {name!a} is not UTF-8; {ADVICE}")
    content = path.read_bytes()
    header = _header_of(content)
    for description, signature in _OWN_FORMATS.items():
        if signature.match(header):
            raise CannotPack(f"{path} is {description}, which every instance would get; {ADVICE}")
    # Nothing tells an encrypted backup from the app's own encrypted file, so the author has to.
    if header.startswith(_ENCRYPTED) and not is_taken_back:
        raise CannotPack(f"{path} may be an encrypted backup; {ADVICE}, or add `!{name}` there if the app needs it")
    if _PRIVATE_KEY.search(content):
        raise CannotPack(f"{path} holds a private key; {ADVICE}, and pass a key that the app needs with --env")
    return PackedFile(name, content, is_executable=bool(path.stat().st_mode & stat.S_IXUSR))


def _header_of(content: bytes) -> bytes:
    """Return a file's first bytes, decompressed if it is in the gzip format."""
    with suppress(zlib.error):
        return zlib.decompressobj(_GZIP_FORMAT).decompress(content, _HEADER_BYTES)
    return content[:_HEADER_BYTES]
