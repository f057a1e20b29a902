"""Choose and read the files of a release. Everything here blocks on the file system.

A release goes to every instance and into every backup. So what is certainly not code is left out, and what looks like a
mistake is refused, with the way to leave it out.
"""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from coordinator.common.console.formatting import size
from coordinator.common.model.errors import DefiniteError
from coordinator.features.deployments.archive import PackedFile

IGNORE_NAME = ".deployignore"
BYTES_MAX = 100 << 20
FILES_MAX = 20_000
LARGEST_SHOWN = 3
_NEVER_PACKED = GitIgnoreSpec.from_lines(
    [
        *(".git", ".hg", ".svn", ".jj"),
        *("*.env", ".env.*", ".envrc", "cluster.toml"),
        *("__pycache__", ".*_cache/"),
        "*.__path_hook__",  # The confinement creates it beside the app, for a package from `pip install -e`.
    ]
)
_LOGS = GitIgnoreSpec.from_lines(["*.log", "nohup.out"])
"""They may quote users, and would make a directory differ from its release. An ignore file can take them back."""
_FOREIGN_MARKERS = ("pyvenv.cfg", "conda-meta", "serve.json", "quickstart.json")
"""A directory with one of these is a virtual environment or a cluster's own, whatever its name."""
# The header alone is not enough, because code that parses keys contains it. In JSON, the line breaks are escaped.
_PRIVATE_KEY = re.compile(
    rb"PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn])+(?:[A-Za-z0-9+/]{40}|Proc-Type:)|AGE-SECRET-KEY-1\w{58}"
)
_ADVICE = f"move it, or list it in .gitignore or {IGNORE_NAME}"


class CannotPack(DefiniteError):
    """A directory must not become a release as it is."""


class _IgnoreFile(NamedTuple):
    directory: Path
    patterns: GitIgnoreSpec


def read_directory(root: Path, *, left_out: Collection[Path] = (), hidden: Collection[Path] = ()) -> list[PackedFile]:
    """Return the files of a release. A link inside the directory becomes a copy.

    Args:
        root: The app's directory.
        left_out: The cluster's own files and directories.
        hidden: What the operator hides from handlers.

    Raises:
        CannotPack: It is a home directory, is too large, or has a private key, a hidden path or a link to the outside.
    """
    root = root.resolve()
    if Path(os.path.expanduser("~")).resolve().is_relative_to(root):
        raise CannotPack(f"cannot deploy {root}, which holds your home directory; give the app a directory of its own")
    walk = _Walk(root, left_out=left_out, hidden=hidden)
    try:
        paths = list(walk.files(root, [_IgnoreFile(root, _LOGS), *_ignore_files_above(root)]))
        _check_size(root, paths)
        return [_read(root, path) for path in paths]
    except OSError as error:
        raise CannotPack(f"cannot read {error.filename}: {error.strerror}; {_ADVICE}") from None


class _Walk:
    def __init__(self, root: Path, *, left_out: Collection[Path], hidden: Collection[Path]) -> None:
        self._root = root
        self._left_out = [path.resolve() for path in left_out if not root.is_relative_to(path.resolve())]
        self._hidden = [path.resolve() for path in hidden if not root.is_relative_to(path.resolve())]

    def files(self, directory: Path, ignore_files: Sequence[_IgnoreFile]) -> Iterator[Path]:
        ignore_files = [*ignore_files, *_read_ignore_files(directory)]
        for path in sorted(directory.iterdir()):
            target = Path(os.path.realpath(path))
            if _is_ignored(path, ignore_files) or self._is_never_packed(path):
                continue
            if not target.is_relative_to(self._root):
                raise CannotPack(f"{path} is a link to {target}, outside the app; copy that in, {_ADVICE}")
            if any(map(target.is_relative_to, self._hidden)):
                raise CannotPack(f"{path} is a secret or hidden path of the configuration; {_ADVICE}")
            if path.is_symlink() and self._is_never_packed(target):
                continue
            if path.is_dir():
                if any(parent.resolve() == target for parent in path.parents):
                    raise CannotPack(f"{path} is a link to a directory that contains it; {_ADVICE}")
                yield from self.files(path, ignore_files)
            elif path.is_file():  # Not a socket, nor the dangling link with which an editor locks a file.
                yield path

    def _is_never_packed(self, path: Path) -> bool:
        if _NEVER_PACKED.match_file(_pattern_name(path, self._root)) or any(map(path.is_relative_to, self._left_out)):
            return True
        return path.is_dir() and any((path / name).exists() for name in _FOREIGN_MARKERS)


def _ignore_files_above(root: Path) -> list[_IgnoreFile]:
    """Return the rules that an app in a part of a repository inherits, outermost first."""
    directories = [root, *root.parents]
    top = next((position for position, each in enumerate(directories) if (each / ".git").exists()), 0)
    inherited = [file for directory in reversed(directories[1 : top + 1]) for file in _read_ignore_files(directory)]
    # The app may be the output of a build, which the repository ignores as a whole.
    return [] if _is_ignored(root, inherited) else inherited


def _read_ignore_files(directory: Path) -> Iterator[_IgnoreFile]:
    for path in filter(
        Path.is_file, [directory / ".git/info/exclude", directory / ".gitignore", directory / IGNORE_NAME]
    ):
        lines = path.read_text(encoding="utf-8-sig", errors="replace").splitlines()
        try:
            yield _IgnoreFile(directory, GitIgnoreSpec.from_lines(lines))
        except ValueError as error:
            raise CannotPack(f"{path}: {error}; correct that line") from None


def _is_ignored(path: Path, ignore_files: Sequence[_IgnoreFile]) -> bool:
    """The last file that mentions a path decides, so ours can take back what Git ignores."""
    for file in reversed(ignore_files):
        is_ignored = file.patterns.check_file(_pattern_name(path, file.directory)).include
        if is_ignored is not None:
            return is_ignored
    return False


def _pattern_name(path: Path, directory: Path) -> str:
    name = path.relative_to(directory).as_posix()
    return f"{name}/" if path.is_dir() else name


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
        f"list what the app does not need in .gitignore or {IGNORE_NAME}"
    )


def _read(root: Path, path: Path) -> PackedFile:
    name = path.relative_to(root).as_posix()
    if name.encode(errors="replace").decode() != name:
        raise CannotPack(f"the name {name!a} is not UTF-8; {_ADVICE}")
    content = path.read_bytes()
    if _PRIVATE_KEY.search(content):
        raise CannotPack(f"{path} holds a private key; {_ADVICE}, and pass a key that the app needs with --env")
    return PackedFile(name, content, is_executable=bool(path.stat().st_mode & stat.S_IXUSR))
