"""Keep a data directory usable by the account that owns it. All functions block on disk I/O.

Data files are private to the account that writes them. Two rules follow:

1. Root does not write among another account's data (`check_owner`). The kernel already stops every other account,
   unless the owner has let it in, as on a volume that belongs to root and is shared through a group.
2. A directory that this account cannot use is refused before anything changes, with the command that repairs it
   (`check_access`). Access decides this and not ownership, for the same reason.

On Windows, a new file inherits the access that its directory grants, so nothing is checked.
"""

from __future__ import annotations

import glob
import os
import shlex
import stat
import sys
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from coordinator.common.model.errors import DefiniteError

if sys.platform != "win32":
    import pwd


class WrongAccount(DefiniteError):
    """A directory or a file belongs to another account."""

    GRPC_STATUS = "FAILED_PRECONDITION"


class Owner(NamedTuple):
    """The account that an existing file or directory belongs to."""

    path: Path
    user_id: int
    group_id: int


def find_other_owner(file: Path) -> Owner | None:
    """Return the account that would lose a file if this process, as root, wrote it. Return None if none would.

    That is the owner of the file or, for a new one, of the nearest directory that exists.
    """
    if sys.platform == "win32" or os.geteuid() != 0:
        return None
    file = file.absolute()
    owner = _nearest_owner(file)
    if owner.user_id == 0:
        return None
    is_new = owner.path != file
    # A container's new volume often belongs to an id of its host, under which nothing runs here.
    if is_new and not _find_name(owner.user_id):
        return None
    # Some network and FAT file systems give every file the same owner, whoever writes it.
    try:
        with tempfile.TemporaryFile(dir=owner.path if is_new else file.parent) as probe:
            return None if os.fstat(probe.fileno()).st_uid == owner.user_id else owner
    except OSError:  # The disk may only be full for now.
        return owner


def check_owner(marker: Path) -> None:
    """Raise WrongAccount if root is about to write in another account's directory.

    Args:
        marker: The first file that is written in that directory. Once it exists, its owner is that of the data.
    """
    owner = find_other_owner(marker)
    if owner is None:
        return
    directory = marker.absolute().parent
    name = _find_name(owner.user_id)
    account = name or f"#{owner.user_id}"
    if directory.exists():
        problem = f"{directory} belongs to {_describe(owner.user_id)}"
        takeover = shlex.join(["chown", "-R", "root:", str(directory)])
    else:
        problem = f"{directory} would be in {owner.path}, which belongs to {_describe(owner.user_id)}"
        takeover = shlex.join(["mkdir", "-p", str(directory)])
    raise WrongAccount(
        f"{problem}, and that account could not open what root writes there; "
        f"repeat the command with `sudo -u {shlex.quote(account)}`, or to give it to root, first run `{takeover}`"
    )


def check_access(patterns_by_path: Mapping[Path, Iterable[str]], *, file_mode: int = os.R_OK) -> None:
    """Raise WrongAccount if a path that this account needs is another's, and closed to it. Missing paths pass.

    Args:
        patterns_by_path: The files and directories that may be given to this account as a whole. Each has the glob
            patterns of what is needed in it.
        file_mode: The access that files need. A directory needs full access.
    """
    if sys.platform == "win32":
        return
    closed_by_path: dict[Path, Owner] = {}
    for path, patterns in patterns_by_path.items():
        _check_reachable(path)
        closed = _find_closed(path, patterns, file_mode)
        if closed:
            closed_by_path[path.absolute()] = closed
    if not closed_by_path:
        return
    first = next(iter(closed_by_path.values()))
    repair = shlex.join(["sudo", "chown", "-R", _own_account(), *map(str, closed_by_path)])
    raise WrongAccount(
        f"{first.path} belongs to {_describe(first.user_id)}, and {_describe(os.geteuid())} cannot use it; "
        f"run this command as its owner or, if the path is only for this cluster, run `{repair}`"
    )


def _find_closed(top: Path, patterns: Iterable[str], file_mode: int) -> Owner | None:
    if sys.platform == "win32":
        return None
    matches = [top / name for pattern in patterns for name in sorted(glob.glob(pattern, root_dir=top))]
    for path in (top, *matches):
        if path.name == "lost+found":  # Every mounted disk has one, which is root's.
            continue
        try:
            status = path.stat()
            is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        except OSError:  # It does not exist, or a running daemon has just removed it.
            continue
        if status.st_uid == os.geteuid() or is_read_only:  # Another owner would not help.
            continue
        mode = os.R_OK | os.W_OK | os.X_OK if stat.S_ISDIR(status.st_mode) else file_mode
        if not os.access(path, mode, effective_ids=True):
            return Owner(path.absolute(), status.st_uid, status.st_gid)
    return None


def _check_reachable(path: Path) -> None:
    """Raise WrongAccount if a directory above `path` is closed. It may hold much else, so advise no `chown -R`."""
    if sys.platform == "win32":
        return
    above = _nearest_owner(path)
    if above.path == path or above.user_id == os.geteuid() or os.access(above.path, os.X_OK, effective_ids=True):
        return
    repair = shlex.join(["sudo", "chown", _own_account(), str(above.path)])
    raise WrongAccount(
        f"{above.path} belongs to {_describe(above.user_id)}, and {_describe(os.geteuid())} cannot reach {path} in it; "
        f"choose another directory, or if that one is only for this cluster, run `{repair}`"
    )


def _nearest_owner(path: Path) -> Owner:
    """Return the owner of a path, or else of the nearest directory above it that this account can see."""
    # A relative path may work although the directories above the working directory are closed.
    candidates = (path, *path.parents, *path.absolute().parents)
    existing = next(each for each in candidates if os.path.exists(each))
    status = existing.stat()
    return Owner(existing, status.st_uid, status.st_gid)


def _own_account() -> str:
    """Return this process's account, as an argument of `chown`."""
    if sys.platform == "win32":
        return ""
    name = _find_name(os.geteuid())
    return f"{name}:" if name else f"{os.geteuid()}:{os.getegid()}"


def _describe(user_id: int) -> str:
    return _find_name(user_id) or f"user {user_id}"


def _find_name(user_id: int) -> str:
    """Return the name of an account, or "" if this machine has none with that id."""
    if sys.platform == "win32":
        return ""
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return ""
