"""Protect paths in a mount namespace of this process's own.

Landlock can only allow whole trees, so it cannot allow new files in a home directory and deny a key beneath it. Mounts
can. They hold because the process then loses its capabilities, and Landlock forbids changing them.
"""

import os

from worker_agent.base.process.restrictions import kernel
from worker_agent.base.process.restrictions.kernel import MS_BIND, MS_REC, MS_SLAVE
from worker_agent.base.process.restrictions.paths import entries_of, is_within, outermost, route

NOBODY = 65_534


def protect(hidden: list[str], read_only: list[str], *, own: list[str], shown: list[str]) -> None:
    """Cover `hidden` except for the directories in `own` and `shown`. Freeze `read_only` and `shown`. Raises OSError.

    One hidden path must be an existing directory. It serves as scratch space until it is covered.
    """
    directory = os.getcwd()
    _enter_namespace()
    covered = [path for path in outermost(hidden) if os.path.exists(path)]
    # Prefer this worker's directory. If another daemon removed the scratch directory, the pins would go with it.
    preferred = [top for top in covered for path in outermost(own) if is_within(path, top)]
    scratch = next(filter(os.path.isdir, preferred + covered), None)
    if scratch is None:
        raise FileNotFoundError(0, "no private directory exists", "mount")
    kept = {path: os.open(path, os.O_PATH) for path in outermost(own + shown) if os.path.isdir(path)}
    # The directories that lead to an own directory can be entered. Stand-ins for their entries make access fail with
    # "permission denied" and not with "no such file".
    passages = {entry for path in kept for entry in route(path)[:-1] if any(is_within(entry, top) for top in covered)}
    stand_ins = {entry: os.path.isdir(entry) for passage in passages for entry in entries_of(passage)}
    stand_ins |= {path: True for path in hidden if os.path.dirname(path) in passages and path not in stand_ins}

    _pin({entry for path in hidden + read_only for entry in route(path)}, covered, scratch)
    _freeze(read_only)
    _cover_directory(scratch)
    _create_stand_in(blank := os.path.join(scratch, "blank"), is_directory=False)
    for path in sorted(covered, key=os.path.isdir):  # Files first, while the blank file is visible.
        try:
            _cover_directory(path) if os.path.isdir(path) else kernel.mount(blank, path, MS_BIND)
        except FileNotFoundError:  # Its owner has just removed it.
            continue
    for path, is_directory in sorted(stand_ins.items()):
        _create_stand_in(path, is_directory)
    for path in passages:
        os.chmod(path, 0o111)
    for path, descriptor in kept.items():
        kernel.mount(f"/proc/self/fd/{descriptor}", path, MS_BIND)
        os.close(descriptor)
    for path in kept.keys() & outermost(shown):
        kernel.set_read_only(path)
    os.chdir(directory)  # The old working directory may be beneath a new mount.


def freeze_for(process_id: int, read_only: list[str]) -> None:
    """Join the namespace of a process that has called `protect`, and freeze further paths in it. Raises OSError."""
    kernel.join_namespaces(process_id, kernel.CLONE_NEWNS | (kernel.CLONE_NEWUSER if os.geteuid() else 0))
    _freeze(read_only)


def _freeze(paths: list[str]) -> None:
    for path in filter(os.path.exists, outermost(paths)):
        kernel.mount(path, path, MS_BIND | MS_REC)
        kernel.set_read_only(path)


def _enter_namespace() -> None:
    user, group = os.geteuid(), os.getegid()
    kernel.unshare(kernel.CLONE_NEWNS | (kernel.CLONE_NEWUSER if user else 0))
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)
    kernel.mount("", "/", MS_SLAVE | MS_REC)  # Receive the machine's later mounts, and send it none.


def _pin(entries: set[str], covered: list[str], scratch: str) -> None:
    """Stop entries from being renamed or removed, which would move a secret out of the next process's cover.

    Linux refuses both for an entry that is a mount point anywhere in the namespace. The mounts go into an unreachable
    copy of the tree, because in the real one they would make renaming ordinary files fail with EXDEV.
    """
    kernel.mount("/", scratch, MS_BIND | MS_REC)
    for entry in sorted(entries, reverse=True):  # Children first.
        if any(is_within(entry, top) for top in covered):
            continue
        try:
            descriptor = os.open(scratch + entry, os.O_PATH | os.O_NOFOLLOW)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue
        if os.path.isdir(target := f"/proc/self/fd/{descriptor}"):
            kernel.mount("pin", target, kind="tmpfs")
        else:
            kernel.mount(os.devnull, target, MS_BIND)
        os.close(descriptor)


def _cover_directory(path: str) -> None:
    kernel.mount("hidden", path, kind="tmpfs", options="mode=0,size=4k")
    _disown(path)


def _create_stand_in(path: str, is_directory: bool) -> None:
    os.mkdir(path, 0) if is_directory else os.close(os.open(path, os.O_CREAT, 0))
    _disown(path)


def _disown(path: str) -> None:
    """Make chmod fail where possible. Elsewhere it changes only the empty stand-in."""
    if os.geteuid() == 0:
        try:
            os.chown(path, NOBODY, NOBODY)
        except OSError:  # A container may lack that user or CAP_CHOWN.
            return
