"""Find an app's source files and hash them into a version, for handler processes and `clusterctl dev`."""

from __future__ import annotations

import hashlib
import os
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

TERMINAL_VARIABLE = "CLUSTERCTL_DEV_ENDPOINT"
"""Holds "PORT:TOKEN" in the workers of `clusterctl dev`. coordinator/apps/dev/terminal.py describes the connection."""
DATA_FILES_VARIABLE = "CLUSTERCTL_DEV_DATA_FILES"
"""The same for their handler processes, and coordinator/apps/dev/data_files.py."""
RELEASE_VARIABLE = "APP_RELEASE_DIRECTORY"
"""Where a process imports the app from, if that has a release with files."""
FRAMEWORK = tuple(str(Path(__file__).parents[3] / name) for name in ("coordinator", "worker_agent"))
DIRECTORIES_MAX = 2_000
SOURCE_BYTES_MAX = 16 << 20
"""These limits keep the search short if an app is in a home directory. It goes breadth first."""
EMPTY_LEVELS_MAX = 2
"""The search passes through this many nested directories without a module, which may be namespace packages."""
SHARED_DATA_DIRECTORIES = ("_apps", "_instances", "_releases")
"""Beside the daemons' own in a data directory. They hold users' workspaces and other versions of the app."""
_SKIPPED = frozenset({"__pycache__", "node_modules", *SHARED_DATA_DIRECTORIES})
_OTHER_PROJECT = frozenset({"pyvenv.cfg", "conda-meta", "pyproject.toml", ".git"})


class SourceTree(NamedTuple):
    """The modules that can be imported from some roots."""

    files: dict[str, bytes]
    directories: list[str]
    """The directories to watch for changed or new modules."""


def read_sources(roots: Sequence[str]) -> SourceTree:
    """Read the modules at and below these absolute paths, leaving out what is unreadable. Blocks."""
    modules, directories = [root for root in roots if root.endswith(".py")], list[str]()
    pending = deque((root, 0) for root in roots if root not in modules)
    while pending and len(directories) < DIRECTORIES_MAX:
        directory, empty_levels = pending.popleft()
        with suppress(OSError):
            entries = {entry.name: entry for entry in os.scandir(directory)}
            if directory not in roots and "__init__.py" not in entries and not _OTHER_PROJECT.isdisjoint(entries):
                continue
            directories.append(directory)
            named = [entries[name] for name in sorted(entries) if name.removesuffix(".py").isidentifier()]
            modules += (found := [each.path for each in named if each.name.endswith(".py")])
            if (empty_levels := 0 if found else empty_levels + 1) <= EMPTY_LEVELS_MAX:
                below = (each.path for each in named if each.name not in _SKIPPED and each.is_dir())
                pending += ((path, empty_levels) for path in below if path not in (*FRAMEWORK, *roots))
    files, room_bytes = {}, SOURCE_BYTES_MAX
    for path in filter(os.path.isfile, modules):
        with suppress(OSError), open(path, "rb") as file:
            if os.path.getsize(path) <= room_bytes:
                files[path] = file.read()
                room_bytes -= len(files[path])
    # An editor changes the target of a link, in the target's directory.
    targets = (os.path.realpath(path) for path in files if path in roots or os.path.islink(path))
    return SourceTree(files, sorted({*directories, *map(os.path.dirname, targets)}))


def version_of(files: Mapping[str, bytes], roots: Sequence[str]) -> str:
    """Return a short hash of modules and their names. It does not depend on where the roots are."""
    digests = []
    for path, source in files.items():
        name = min((path.removeprefix(root) for root in roots), key=len).replace(os.sep, "/")
        digests.append(hashlib.sha256(os.fsencode(name) + b"\0" + source).digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:10]
