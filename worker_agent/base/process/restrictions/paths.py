"""Operations on absolute paths. They use strings because importing pathlib would delay every cron run."""

import os

SYMLINKS_MAX = 40
"""Linux's limit for one lookup."""


def is_within(path: str, directory: str) -> bool:
    """Return whether `path` is `directory` or lies beneath it."""
    return path == directory or path.startswith(directory.rstrip(os.sep) + os.sep)


def outermost(paths: list[str]) -> list[str]:
    """Resolve symbolic links, and return the paths that are not beneath another one."""
    found: list[str] = []
    for path in sorted(set(map(os.path.realpath, paths)), key=lambda path: path.split(os.sep)):
        if not found or not is_within(path, found[-1]):
            found.append(path)
    return found


def without_nested(paths: list[str]) -> list[str]:
    """Like `outermost`, but return the paths as they were given, with their symbolic links."""
    tops = set(outermost(paths))
    return sorted({path for path in paths if os.path.realpath(path) in tops})


def without_covered(paths: list[str]) -> list[str]:
    """Leave out each path that is a plain entry of another one. Symbolic links stay, because they must be pinned."""
    given = set(paths)
    return [path for path in paths if os.path.islink(path) or not _is_plainly_beneath(path, given)]


def _is_plainly_beneath(path: str, directories: set[str]) -> bool:
    parent = os.path.dirname(path)
    if parent in directories:
        return True
    return parent != path and not os.path.islink(parent) and _is_plainly_beneath(parent, directories)


def route(path: str) -> list[str]:
    """Return every entry that a lookup of `path` passes, including symbolic links. Replacing one would redirect it."""
    entries, directory, names, links = [], "/", path.split("/"), 0
    while names and links <= SYMLINKS_MAX:
        entry = os.path.normpath(os.path.join(directory, names.pop(0)))
        entries.append(entry)
        if os.path.islink(entry):
            target, links = os.readlink(entry), links + 1
            directory, names = "/" if os.path.isabs(target) else directory, target.split("/") + names
        else:
            directory = entry
    return [entry for entry in entries if entry != "/"]


def all_except(excluded: list[str], directory: str = "/") -> list[str]:
    """Return the fewest existing paths that cover everything in `directory` but `excluded`."""
    beneath = [path for path in excluded if is_within(path, directory)]
    if not beneath:
        return [directory]
    if directory in beneath:
        return []
    # Comparing every entry with every excluded path would take milliseconds in /dev.
    start = len(directory.rstrip(os.sep)) + 1
    affected = {path[:start] + path[start:].partition(os.sep)[0] for path in beneath}
    parts = (all_except(beneath, entry) if entry in affected else [entry] for entry in entries_of(directory))
    return [path for part in parts for path in part]


def entries_of(directory: str) -> list[str]:
    """Return the paths in a directory, or none if it cannot be listed."""
    try:
        return [os.path.join(directory, name) for name in os.listdir(directory)]
    except OSError:
        return []
